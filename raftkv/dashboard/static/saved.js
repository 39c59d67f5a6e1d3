// Starts a story that was saved as one file. `story_file.py` puts the story and all modules into that file.
import { ignoreAccidentalRepeats } from "./lib/repeats.js";
import { html, render } from "./lib/ui.js";
import { Story } from "./parts/story.js";

ignoreAccidentalRepeats();
const story = JSON.parse(document.getElementById("story").textContent);
render(html`<main><${Story} story=${story} /></main>`, document.getElementById("app"));
