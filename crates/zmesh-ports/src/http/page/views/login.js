// The form that asks for a token.

import { get, token } from "../api.js";
import { h, redraw } from "../dom.js";
import { sentence } from "../format.js";
import { button, code, form, quiet } from "../parts.js";

const JOIN_TOKEN = /^\s*zmj_/;

/** Returns the function that draws the form. `error` is why the token `rejected` no longer serves. */
export function login(rejected, error) {
  let reason = rejected && error?.message;
  let isOptional = false;
  // The page removes its token first, so this request has none.
  queueMicrotask(async () => {
    isOptional = await get("v1/whoami").then(() => true, () => false);
    redraw();
  });

  function signIn(fields) {
    if (JOIN_TOKEN.test(fields.token)) {
      reason = "that is a join token, such as admin.token, with which a program joins the mesh. The console needs a bearer token";
      return redraw();
    }
    token.set(fields.token.trim());
    // Nothing of the old identity may remain.
    location.reload();
  }

  const input = { id: "token", name: "token", type: "password", required: true, pattern: "[ -~]+" };
  return () => h("main.login", { key: "login" },
    form({ class: "card" }, signIn,
      h("img", { src: "icon.svg", alt: "" }),
      h("h1", null, "Sign in to zmesh"),
      h("label", { for: "token" }, "Token"),
      h("input", { ...input, autocomplete: "current-password" }),
      reason && h("p.toned.critical", { role: "alert" }, sentence(`Sign-in failed: ${reason}`)),
      h("button.primary", null, "Sign in"),
      isOptional && button("Continue without a token", () => location.reload()),
      quiet("An administrator issues a token with ", code("zmesh access token issue NAME"), ". A token of the node's ",
        code("--http-token-file"), " works too. It is kept until you close this tab.")));
}
