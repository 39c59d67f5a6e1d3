// The state of a live cluster in words.
import { withConnection } from "./commands.js";
import { clock, duration } from "./format.js";

const list = new Intl.ListFormat("en-GB");

/** Why a node takes no part: the predicates for one node and for several, or nothing. */
function absence(node, hasLeader) {
  if (node.process === "down" || node.process === "paused") return [`is ${node.process}`, `are ${node.process}`];
  if (hasLeader && node.contact === false) return ["is out of contact", "are out of contact"];
  return node.process === "silent" ? ["does not answer this page", "do not answer this page"] : null;
}

function absences(nodes, hasLeader) {
  const absent = nodes.filter((node) => absence(node, hasLeader));
  return [...Map.groupBy(absent, (node) => absence(node, hasLeader)[0]).values()].map((group) => {
    const names = list.format(group.map((node) => node.name));
    return `${names} ${absence(group[0], hasLeader)[group.length > 1 ? 1 : 0]}.`;
  });
}

export function headline({ nodes, members, leader, isLeaderHidden, at, error }) {
  if (error) return { title: "Not connected", detail: `This is the cluster as it was at ${clock(at)}.` };
  const voters = nodes.filter((_, index) => !members[index].is_learner);
  const majority = Math.floor(voters.length / 2) + 1;
  const noun = `${voters.length < nodes.length ? "voter" : "node"}${voters.length > 1 ? "s" : ""}`;
  const others = absences(nodes, Boolean(leader));
  if (!leader && isLeaderHidden) return { title: "Leader unknown", detail: others.join(" ") };
  if (!leader) {
    const isHidden = voters.filter((node) => node.process === "silent").length >= majority;
    const need = `An election needs ${majority} of ${voters.length} ${noun} that reach each other.`;
    return { title: isHidden ? "Leader unknown" : "No leader", detail: [need, ...others].join(" ") };
  }
  const since = leader.since ? [`Since ${clock(leader.since)}, for ${duration(at - leader.since)}.`] : [];
  const bound = voters.some((node) => node.contact == null) ? "At least " : "";
  const count = voters.filter((node) => node.contact).length;
  const contact = `${bound}${count} of ${voters.length} ${noun} in contact; a write needs ${majority}.`;
  return { title: `${leader.name} leads term ${leader.term}`, detail: [...since, contact, ...others].join(" ") };
}

/** Each kind of alarm with its members, effect and remedy. */
export function alarmsText(conditions) {
  const alarms = conditions.filter(({ alarm }) => alarm);
  const texts = [...Map.groupBy(alarms, ({ alarm }) => alarm)].map(([kind, group]) => {
    const names = list.format(group.map(({ node }) => node).filter(Boolean));
    return `Alarm ${kind}${names && ` on ${names}`}. ${group[0].summary} ${withConnection(group[0].remedy)}`;
  });
  return texts.join(" ");
}
