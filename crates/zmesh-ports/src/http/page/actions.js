// The one way to change something: one action at a time, which runs once and reports its outcome.
//
// A request whose outcome is unknown keeps its name, so the node recognizes it when it is repeated:
// automatically, with "Try again", or by another press of its button.

import { request } from "./api.js";
import { h, redraw, render } from "./dom.js";
import { sentence } from "./format.js";
import { refreshAll } from "./live.js";
import { button, form } from "./parts.js";

const NOTICE_MS = 8_000;
const RETRY_DELAYS_MS = [300, 1_000];
/** The node remembers a request for ten minutes. */
const REMEMBERED_MS = 9 * 60_000;
/** How long the buttons stay disabled while the view shows the state before an action. */
const REFRESH_MS = 2_000;
const DECLINED = Symbol();

/** The names of the requests whose outcome is unknown, by their content. */
const unsettled = new Map();
let isRunning = false;
let incarnation, noticeTimer;

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const randomName = () => Array.from(crypto.getRandomValues(new Uint32Array(4)), (it) => it.toString(16)).join("");

/** Notes which process of a node serves the console. */
export const setIncarnation = (value) => (incarnation = value);

/** A button that runs an action. `run` gets an `Action`, and returns the text of its notice. */
export function actionButton(text, run, props) {
  return button(text, () => act(run), { ...props, "aria-disabled": isRunning && "true" });
}

/** A form whose action also gets its fields. It is cleared when that has succeeded. */
export function actionForm(props, run, ...content) {
  const submit = (fields, element) => act(async (action) => {
    const text = await run(action, fields);
    element.reset();
    return text;
  });
  return form(props, submit, content);
}

/** The button of such a form. */
export const submitButton = (text, props) => h("button", { ...props, "aria-disabled": isRunning && "true" }, text);

/** Removes an error, which belongs to the view in which it occurred. */
export function leaveView() {
  if (!isRunning && document.querySelector("#notice .critical")) notify();
}

async function act(run) {
  if (isRunning) return;
  const action = new Action();
  const row = document.activeElement.closest("tr");
  const neighbour = row?.nextElementSibling ?? row?.previousElementSibling;
  setRunning(true);
  notify();
  try {
    const text = await run(action);
    notify(text, "good");
    noticeTimer = setTimeout(notify, NOTICE_MS);
  } catch (error) {
    if (error !== DECLINED) notify(action.describe(error), "critical", button("Dismiss", () => notify()));
  }
  await Promise.race([refreshAll(), sleep(REFRESH_MS)]);
  setRunning(false);
  if (document.activeElement !== document.body) return;
  // The action has removed its own button.
  const next = neighbour?.isConnected && neighbour.querySelector("a");
  (next || document.querySelector(".details h2") || document.querySelector("h1")).focus({ preventScroll: true });
}

function setRunning(value) {
  isRunning = value;
  redraw();
}

function notify(text, tone, ...buttons) {
  clearTimeout(noticeTimer);
  render(document.getElementById("notice"), text ? h("p", { class: tone }, h("span", null, text), buttons) : []);
}

class Action {
  #name = randomName();
  #sent = 0;
  /** What it has changed so far. */
  #done = null;

  /** Asks before something that cannot be undone. The action ends here unless the user agrees. */
  async confirm(question, agreement, refusal = "Cancel") {
    const dialog = document.getElementById("question");
    render(dialog, [
      h("p", { id: "question-text" }, question),
      h("div.tools", null,
        button(refusal, () => dialog.close()),
        button(agreement, () => dialog.close("yes"), { class: "danger" })),
    ]);
    dialog.returnValue = "";
    dialog.showModal();
    await new Promise((resolve) => (dialog.onclose = resolve));
    if (dialog.returnValue !== "yes") throw DECLINED;
  }

  /** Shows how far an action with several requests has come. */
  progress(text) {
    this.#done = text;
    notify(text, "accent");
  }

  /** Sends a change until its outcome is known. With `takesKey`, the route accepts an idempotency key. */
  async send(method, to, { headers, body, takesKey } = {}) {
    const content = JSON.stringify([method, to, headers, body]);
    const isRemembered = (it) => it && Date.now() < it.began + REMEMBERED_MS;
    if (!isRemembered(unsettled.get(content))) {
      unsettled.set(content, { name: `${this.#name} ${this.#sent++}`, began: Date.now(), incarnation });
    }
    const sent = unsettled.get(content);
    const slow = setTimeout(() => notify("Waiting for the node…", "accent"), 1_000);
    for (let retries = 0; ; retries++) {
      const name = takesKey ? { "idempotency-key": sent.name }
        : { "console-action": sent.isUnknown ? `${sent.name} ${sent.incarnation}` : sent.name };
      try {
        const response = await request(method, to, { body, headers: { ...headers, ...name } });
        unsettled.delete(content);
        this.#done ??= "The change was made.";
        return response;
      } catch (error) {
        // Such a refusal says nothing about an earlier attempt.
        if (sent.isUnknown && (error.status >= 500 || [401, 403, 429].includes(error.status))) error.effect = "unknown";
        const isFinal = error.code && (error.status === 409 || !(takesKey || sent.isUnknown));
        if (error.effect !== "unknown" || isFinal) {
          unsettled.delete(content);
          throw error;
        }
        sent.isUnknown = true;
        clearTimeout(slow);
        await this.#untilRetry(error, retries);
        if (!isRemembered(sent)) throw Object.assign(error, { message: "it is too late to repeat it safely" });
      } finally {
        clearTimeout(slow);
      }
    }
  }

  /** Never returns if the user goes on to something else. */
  async #untilRetry(error, retries) {
    if (retries < RETRY_DELAYS_MS.length) {
      notify(`${sentence(error.message)} Trying again…`, "accent");
      return sleep(RETRY_DELAYS_MS[retries]);
    }
    setRunning(false);
    await new Promise((resolve) => notify(
      `${this.describe(error)} It is safe to try again: the change is made only once.`, "critical",
      button("Try again", resolve), button("Dismiss", () => notify())));
    setRunning(true);
    notify("Trying again…", "accent");
  }

  /** Says what an error means for the data. */
  describe({ effect, message }) {
    const outcome = effect === "unknown" ? `${this.#done ? "More" : "It"} may have taken effect`
      : this.#done ? "Nothing more was changed" : "Nothing was changed";
    return sentence(`${this.#done ?? ""} ${outcome}: ${message}`.trim());
  }
}

// The second click of a double click would reach whatever the first has put in that place.
addEventListener("click", (event) => {
  if (event.detail < 2 || !event.target.closest("a, button") || event.target.closest(".pager")) return;
  event.preventDefault();
  event.stopPropagation();
}, { capture: true });
addEventListener("keydown", (event) => {
  if (event.repeat && event.key === "Enter" && !event.target.closest("textarea")) event.preventDefault();
}, { capture: true });
