// The members of the cluster: their health, resources, addresses and indexes.
import { bytes, duration, number, percent, standing } from "../lib/format.js";
import { html } from "../lib/ui.js";
import { Card, Heading } from "../parts/shell.js";

const NEARLY_FULL = 7 / 8; // where a node starts to compact early
const EXPIRY_WARNING_S = 30 * 86_400;
const CERTIFICATES = {
  cert_file: "client port",
  trusted_ca_file: "client CA",
  peer_cert_file: "peer port",
  peer_trusted_ca_file: "peer CA",
};

const warning = (text) => text && html`<span class="warning">${text}</span>`;

function database({ size, sizeInUse, quota }) {
  if (size == null) return null;
  const used = quota ? `${bytes(sizeInUse)} of ${bytes(quota)}` : bytes(sizeInUse);
  return html`
    ${used} <span class="muted">in use, <span class="unbroken">${bytes(size)} on disk</span></span>
    ${quota && html`<div class="meter ${sizeInUse > NEARLY_FULL * quota ? "low" : ""}"><i style=${{ width: percent(sizeInUse, 0, quota) }}></i></div>`}
  `;
}

function certificates(expiries, now) {
  if (!expiries) return null;
  const line = ([setting, end]) => {
    const date = new Date(end * 1000).toISOString().slice(0, 10);
    const text = `${CERTIFICATES[setting] ?? setting} ${end > now ? `expires in ${duration(end - now)}` : "has expired"}`;
    return html`<div>${end - now < EXPIRY_WARNING_S ? warning(text) : text} <time class="muted">${date}</time></div>`;
  };
  return Object.keys(expiries).length ? Object.entries(expiries).map(line) : "none: no TLS";
}

const Facts = ({ facts }) =>
  html`<dl class="facts">
    ${Object.entries(facts).map(
      ([name, value]) =>
        html`<dt>${name}</dt>
          <dd>${value || "–"}</dd>`,
    )}
  </dl>`;

function Member({ member, node, cluster: { links, details, alarms, at } }) {
  const own = details[node.name] ?? {};
  const isUp = node.process === "up";
  const heard = links.filter(([, receiver, state]) => receiver === node.name && state === "heard");
  const ownAlarms = alarms.filter(([name]) => !name || name === node.name).map(([, kind]) => kind);
  const health = {
    Version: own.version,
    Database: database(own),
    Memory: node.process !== "down" && own.memory && bytes(own.memory),
    Alarms: warning(ownAlarms.join(", ")) || (isUp && own.version && "none"),
    Problems: warning(node.notes?.join("; ")) || (isUp && "none"),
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
    <${Heading} title="Members" detail="Voters elect the leader and confirm writes. Learners only follow." />
    <div class="tiles">
      ${cluster.members.map((member, index) => html`<${Member} key=${member.id} node=${cluster.nodes[index]} ...${{ member, cluster }} />`)}
    </div>
  `;
}
