// The members of the cluster, with their addresses and indexes.
import { number, standing } from "../lib/format.js";
import { html } from "../lib/ui.js";
import { Card, Heading } from "../parts/shell.js";

function Member({ member, node, links }) {
  const heard = links.filter(([, receiver, state]) => receiver === node.name && state === "heard");
  const facts = {
    Id: member.id,
    Votes: member.standing || (member.is_learner ? "no, it is a learner" : "yes"),
    Clients: member.client_urls.join(" "),
    Peers: member.peer_urls.join(" "),
    Hears: heard.map(([sender]) => sender).join(", "),
    Term: number(node.term),
    "Last entry": number(node.last),
    Committed: number(node.commit),
    Applied: number(node.applied),
    Problems: node.notes?.join("; "),
  };
  return html`
    <${Card} title=${node.name} aside=${html`<span class="pill ${standing(node)}">${standing(node)}</span>`}>
      <dl>
        ${Object.entries(facts).map(
          ([name, value]) =>
            html`<dt>${name}</dt>
              <dd>${value || "–"}</dd>`,
        )}
      </dl>
    <//>
  `;
}

export function Members({ cluster: { members, nodes, links } }) {
  return html`
    <${Heading} title="Members" detail="Voters elect the leader and confirm writes. Learners only follow." />
    <div class="tiles">
      ${members.map((member, index) => html`<${Member} key=${member.id} member=${member} node=${nodes[index]} links=${links} />`)}
    </div>
  `;
}
