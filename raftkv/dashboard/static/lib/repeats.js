// Makes a double click, or an Enter key that is held down, act once on every control of the page.
//
// The first click often changes what lies under the pointer: Pause becomes Resume, a refusal asks for a new
// confirmation, or the next row moves up. The second click would then act on something that the user has not seen.
// The browser counts the clicks by the user's own settings, so a later click and each new press of a key still work.

/** Checkboxes, which all have a label, and the buttons that people press several times in a row, such as Next. */
const REPEATABLE = "label, [data-repeatable]";
const CONTROL = "a, button, [role=button]";

function discard(event) {
  event.preventDefault();
  event.stopPropagation();
}

export function ignoreAccidentalRepeats() {
  let firstTarget = null;
  const listen = (type, listener) => addEventListener(type, listener, { capture: true });
  // `detail` is 1 for a single click, 2 for the second click of a double click, and 0 for a key.
  const isAccidental = ({ detail, target }) => detail > 1 && !target.closest(REPEATABLE)?.contains(firstTarget);
  listen("mousedown", (event) => {
    if (event.detail <= 1) firstTarget = event.target;
    // The second press may select a word, but must not move the focus or open a menu.
    const isOnSameText = event.target === firstTarget && !event.target.closest(CONTROL);
    if (isAccidental(event) && !isOnSameText) discard(event);
  });
  listen("click", (event) => isAccidental(event) && discard(event));
  listen("keydown", (event) => {
    const { key, repeat, target } = event;
    if (key === "Enter" && repeat && target.matches(CONTROL) && !target.matches(REPEATABLE)) discard(event);
  });
}
