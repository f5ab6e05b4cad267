// The identities, tokens, rules and quotas of the access policy.

import { age, count, size } from "../format.js";
import { live } from "../live.js";
import { badge, card, code, filter, heading, quiet, table } from "../parts.js";

const NOTICE_SECONDS = 7 * 86_400;

export function access() {
  const search = filter("Filter by name");

  function content(policy) {
    const named = (all, name) => all.filter((it) => search.matches(name(it) ?? ""));
    return [
      card("Identities", null,
        table(named(policy.identities, (it) => it.name), (it) => it.name, [
          ["Name", (it) => it.name],
          ["Role", (it) => [badge(it.role, it.role === "revoked" && "critical"), it.discoverable && quiet(" discoverable")]],
          ["Keys", (it) => count(it.keys), "number"],
          ["Sessions", (it) => count(it.sessions), "number"],
          ["Expires", expiry, "number"],
        ], "No identities.")),
      card("Tokens", null,
        table(named(policy.tokens, (it) => it.identity), (it) => it.id, [
          ["Id", (it) => code(it.id)],
          ["Kind", (it) => it.kind],
          ["Identity", (it) => it.identity ?? quiet("any new peer")],
          ["Role", (it) => it.role],
          ["Expires", expiry, "number"],
        ], "No tokens.")),
      card("Rules", null,
        table(named(policy.rules, (it) => it.who), (it) => `${it.who} ${it.verb} ${it.what}`, [
          ["Who", (it) => it.who],
          ["May", (it) => it.verb],
          ["What", (it) => code(it.what)],
        ], "No rules.")),
      policy.quotas.length > 0 && card("Quotas", null,
        table(named(policy.quotas, (it) => it.scope), (it) => it.scope, [
          ["Scope", (it) => it.scope],
          ["Size", (it) => size(it.bytes), "number"],
          ["Operations per second", (it) => count(it.rate), "number"],
        ], "No quotas.")),
    ];
  }

  return () => {
    const source = live("v1/access");
    const policy = source.data;
    return [
      heading("Access", policy && [
        policy.enforced ? badge("enforced", "good") : badge("not enforced", "warning"),
        quiet(`revision ${policy.revision}`),
      ], search.input),
      source.show(content),
    ];
  };
}

function expiry({ seconds_left: seconds }) {
  if (seconds === null) return quiet("never");
  if (seconds === 0) return badge("expired", "critical");
  return seconds <= NOTICE_SECONDS ? badge(`in ${age(seconds * 1000)}`, "warning") : `in ${age(seconds * 1000)}`;
}
