// The members of the cluster: their health, resources, addresses and indexes.
import { withConnection } from "../lib/commands.js";
import { bytes, duration, number, percent, standing } from "../lib/format.js";
import { html } from "../lib/ui.js";
import { Card, Facts, Heading } from "../parts/shell.js";

const CERTIFICATES = {
  cert_file: "client port",
  trusted_ca_file: "client CA",
  peer_cert_file: "peer port",
  peer_trusted_ca_file: "peer CA",
};

const warning = (text) => text && html`<span class="warning">${text}</span>`;
const problem = ({ summary, detail, remedy }) =>
  html`<div>${warning(summary)} ${detail && `(${detail}) `}<span class="muted">${withConnection(remedy)}</span></div>`;

function database({ size, sizeInUse, quota }, isFull) {
  if (size == null) return null;
  const used = quota ? `${bytes(sizeInUse)} of ${bytes(quota)}` : bytes(sizeInUse);
  return html`
    ${used} <span class="muted">in use, <span class="unbroken">${bytes(size)} on disk</span></span>
    ${quota && html`<div class="meter ${isFull ? "low" : ""}"><i style=${{ width: percent(sizeInUse, 0, quota) }}></i></div>`}
  `;
}

function certificates(expiries, now) {
  if (!expiries) return null;
  const line = ([setting, end]) => {
    const date = new Date(end * 1000).toISOString().slice(0, 10);
    const text = `${CERTIFICATES[setting] ?? setting} ${end > now ? `expires in ${duration(end - now)}` : "has expired"}`;
    return html`<div>${text} <time class="muted">${date}</time></div>`;
  };
  return Object.keys(expiries).length ? Object.entries(expiries).map(line) : "none: no TLS";
}

function Member({ member, node, cluster: { links, details, conditions, at } }) {
  const own = details[node.name] ?? {};
  const isUp = node.process === "up";
  const heard = links.filter(([, receiver, state]) => receiver === node.name && state === "heard");
  const ownConditions = conditions.filter((each) => !each.node || each.node === node.name);
  const ownAlarms = ownConditions.map(({ alarm }) => alarm).filter(Boolean);
  const problems = ownConditions.filter(({ alarm }) => !alarm).map(problem);
  const isFull = ownConditions.some(({ name }) => name === "database_full");
  // Without a version, the node's status is missing, as it is for a user who may not read it.
  const none = isUp && own.version && "none";
  const health = {
    Version: own.version,
    Database: database(own, isFull),
    Memory: node.process !== "down" && own.memory && bytes(own.memory),
    Alarms: warning(ownAlarms.join(", ")) || none,
    Problems: problems.length ? problems : none,
    Certificates: certificates(own.certificates, at),
  };
  const consensus = {
    Votes: member.standing || (member.is_learner ? "no, it is a learner" : "yes"),
    Hears: heard.map(([sender]) => sender).join(", "),
    Term: number(node.term),
    "Last entry": number(node.last),
    Committed: number(node.commit),
    Applied: number(node.applied),
  };
  const addresses = { Id: member.id, Clients: member.client_urls.join(" "), Peers: member.peer_urls.join(" ") };
  const pill = html`<span class="pill ${standing(node)}">${standing(node)}</span>`;
  return html`
    <${Card} title=${node.name} aside=${html`${!isUp && node.term != null && "as last reported "}${pill}`}>
      <${Facts} facts=${health} /><${Facts} facts=${consensus} /><${Facts} facts=${addresses} />
    <//>
  `;
}

export function Members({ cluster }) {
  return html`
    <${Heading} title="Members" detail="Voters elect the leader and confirm writes. Learners only replicate." />
    <div class="tiles">
      ${cluster.members.map((member, index) => html`<${Member} key=${member.id} node=${cluster.nodes[index]} ...${{ member, cluster }} />`)}
    </div>
  `;
}
