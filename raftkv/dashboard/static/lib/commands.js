// Makes the commands that the page shows reach the cluster that it shows.

/** `main.js` fills this in with what the serving command says. */
export const connection = { clientFlags: "", killCommand: "" };

/** Adds the connection flags to a client command, or to each one that a text has in backticks. */
export const withConnection = (text) =>
  text.replace(/(^|`)raftkv(?= (?!cluster|node|recover|lost-writes))/g, (start) => start + connection.clientFlags);
