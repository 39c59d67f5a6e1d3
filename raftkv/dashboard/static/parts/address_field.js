// A field for a part of the address.
import { ESCAPES_HINT, fromEscaped, keyText } from "../lib/bytes.js";
import { html, useEffect, useLayoutEffect, useRef } from "../lib/ui.js";

const TYPING_PAUSE_MS = 200;

/** All that is typed in one go is one step for the back button. */
export function AddressField({ label, placeholder, bytes, linkFor }) {
  const input = useRef();
  const typing = useRef({}).current;
  useLayoutEffect(() => {
    if (bytes === typing.bytes) return;
    clearTimeout(typing.timer);
    input.current.value = keyText((typing.bytes = bytes));
    typing.link = null;
  }, [bytes]);
  useEffect(() => () => clearTimeout(typing.timer), []);
  const apply = () => {
    const link = linkFor((typing.bytes = fromEscaped(input.current.value)));
    location[location.hash === typing.link ? "replace" : "assign"](link);
    typing.link = link;
  };
  const onInput = () => {
    clearTimeout(typing.timer);
    typing.timer = setTimeout(apply, TYPING_PAUSE_MS);
  };
  return html`<input
    type="search"
    ref=${input}
    aria-label=${label}
    placeholder=${placeholder}
    title=${ESCAPES_HINT}
    autocapitalize="off"
    spellcheck=${false}
    onInput=${onInput}
  />`;
}
