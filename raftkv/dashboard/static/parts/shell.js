// The frame around every view, and the boxes that views are made of.
import { withConnection } from "../lib/commands.js";
import { html, useLayoutEffect, useState } from "../lib/ui.js";

function ThemeButton() {
  const [theme, setTheme] = useState(localStorage.theme ?? "");
  useLayoutEffect(() => {
    document.documentElement.style.colorScheme = localStorage.theme = theme;
  }, [theme]);
  const isDark = () => (theme ? theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches);
  return html`
    <button class="quiet theme" aria-label="Light or dark" onClick=${() => setTheme(isDark() ? "light" : "dark")}>
      <svg class="icon" viewBox="0 0 16 16"><path d="M8 0a8 8 0 1 0 .01 0zm0 1.5a6.5 6.5 0 0 1 0 13z" /></svg>
    </button>
  `;
}

/** `tabs` are pairs of a name in the address and a title. */
export function Shell({ tabs = [], current, badge, children }) {
  return html`
    <header class="top">
      <span class="brand"><img src="icon.svg" alt="" width="24" height="24" />raftkv</span>
      <nav aria-label="Views">
        ${tabs.map(([name, title]) => html`<a href="#${name}" aria-current=${name === current && "page"}>${title}</a>`)}
      </nav>
      ${badge && html`<span class="pill ${badge}">${badge}</span>`}
      <${ThemeButton} />
    </header>
    <main>${children}</main>
  `;
}

export function Heading({ title, detail, children }) {
  return html`
    <div class="heading">
      <div>
        <h1 aria-live="polite">${title}</h1>
        <p class="muted">${detail}</p>
      </div>
      <div class="row">${children}</div>
    </div>
  `;
}

export function Card({ title, aside, kind = "", children }) {
  return html`
    <section class="card ${kind}" aria-label=${title}>
      <header>
        <h2>${title}</h2>
        <div class="muted small">${aside}</div>
      </header>
      ${children}
    </section>
  `;
}

export function Table({ columns, children }) {
  return html`
    <div class="scroll" tabindex="0">
      <table>
        <thead>
          <tr>
            ${columns.map((column) => html`<th>${column}</th>`)}
          </tr>
        </thead>
        <tbody>
          ${children}
        </tbody>
      </table>
    </div>
  `;
}

export function Empty({ title, command, children }) {
  return html`
    <div class="empty">
      <strong>${title}</strong>
      <p class="muted">${children}</p>
      ${command && html`<code>${withConnection(command)}</code>`}
    </div>
  `;
}

export const Problem = ({ text }) => text && html`<p class="problem" role="alert">${text}</p>`;

/** Stands in for whatever an address names that does not exist. */
export const NotFound = ({ title, link, linkText, children }) =>
  html`<${Empty} title=${title}>${children} <a href=${link}>${linkText}</a><//>`;

export const Facts = ({ facts }) =>
  html`<dl class="facts">
    ${Object.entries(facts).map(
      ([name, value]) =>
        html`<dt>${name}</dt>
          <dd>${value || "–"}</dd>`,
    )}
  </dl>`;

/**
 * Uses `aria-disabled`, because a button with the `disabled` attribute would lose the keyboard focus.
 * Only a `repeatable` button acts on both clicks of a double click (see `repeats.js`).
 */
export const Button = ({ enabled, onClick, kind, repeatable, children }) => html`
  <button class=${kind} aria-disabled=${!enabled} data-repeatable=${repeatable} onClick=${() => enabled && onClick()}>
    ${children}
  </button>
`;

/** One of a few options, which are pairs of a value and its label. */
export function Choice({ label, options, value, onChange }) {
  const button = ([each, text]) =>
    html`<button aria-pressed=${each === value} onClick=${() => onChange(each)}>${text}</button>`;
  return html`<div class="choice" role="group" aria-label=${label}><span>${label}</span>${options.map(button)}</div>`;
}
