// The form that asks for a token.

import { h } from "../dom.js";
import { button, code, form, quiet } from "../parts.js";

/** `signIn` gets the token, or nothing to continue without one. */
export function login(reason, signIn) {
  const input = { id: "token", name: "token", type: "password", required: true, pattern: "[ -~]+" };
  return h("main.login", { key: "login" },
    form({ class: "card" }, ({ token }) => signIn(token.trim()),
      h("img", { src: "icon.svg", alt: "" }),
      h("h1", null, "Sign in to zmesh"),
      h("label", { for: "token" }, "Token"),
      h("input", { ...input, autocomplete: "current-password" }),
      reason && h("p.toned.critical", { role: "alert" }, `Sign-in failed: ${reason}.`),
      h("button.primary", null, "Sign in"),
      button("Continue without a token", () => signIn()),
      quiet("Use a token from ", code("zmesh access"), " or from ", code("--http-token-file"),
        ". It is kept until you close this tab.")));
}
