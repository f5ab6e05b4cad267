// The mirrors whose target is this cluster, and their promotion.

import { actionButton } from "../actions.js";
import { age, count, plural } from "../format.js";
import { live } from "../live.js";
import { badge, card, code, heading, none, table, topicLink } from "../parts.js";

const STATES = {
  copying: ["copying", "warning"],
  following: ["following", "good"],
  no_contact: ["no contact", "critical"],
  promoted: ["promoted"],
};

export function mirrors(app) {
  let promotion;

  const promote = (standby) => async (action) => {
    const question = `Stop all mirrors of this cluster for good, which are ${count(standby.length)} now, and make their keys and topics writable?`;
    const behind = Math.max(...standby.map((it) => it.lag_seconds ?? it.silent_seconds));
    await action.confirm(`${question} They are up to ${age(behind * 1000)} behind: later writes to the source will be missing.`, "Promote");
    promotion = (await action.send("POST", "v1/mirrors/promotion")).json;
    const result = promotion.consistent ? "The data is one state of the source." : "The data is not consistent.";
    return `Promoted ${plural(promotion.mirrors.length, "mirror")}. ${result}`;
  };

  const list = ({ mirrors }) => table(mirrors, (it) => `${it.kind} ${it.name}`, [
    ["Data", (it) => (it.kind === "topic" ? topicLink(it.name) : ["keys ", code(`${it.name}*`)])],
    ["State", (it) => (it.lacks_space ? badge("disk full", "critical") : badge(...(STATES[it.state] ?? [it.state])))],
    ["Lag", (it) => (it.state === "no_contact" ? "unknown" : count(it.lag)), "number"],
    ["Behind", (it) => (it.lag_seconds == null ? "" : age(it.lag_seconds * 1000)), "number"],
    ["Last contact", (it) => `${age(it.silent_seconds * 1000)} ago`, "number"],
  ], none(app, "mirrors"));

  return () => {
    const source = live("v1/mirrors");
    const standby = source.data?.mirrors.filter((it) => it.state !== "promoted") ?? [];
    return [
      heading("Mirrors"),
      promotion?.consistent === false && card("What the promotion lacks", null,
        table(lacking(promotion), (it) => it.join(), [["Data", (it) => it[0]], ["Problem", (it) => it[1]]])),
      card("Copies in this cluster", standby.length > 0 && actionButton("Promote all", promote(standby), { class: "danger" }),
        source.show(list)),
    ];
  };
}

/** Pairs of the data and its problem. */
function lacking({ mirrors, omitted }) {
  const problems = (it) => [
    it.incomplete && "the copy was not complete",
    it.waiting_records > 0 && `${plural(it.waiting_records, "record")} waited in the source's outbox`,
    it.may_repeat_jobs && "the latest jobs may be applied again",
    Object.keys(it.unmatched).length > 0 && "records may be missing whose keys were copied",
    Object.keys(it.ahead).length > 0 && "it may have records or acknowledgements whose keys are missing",
  ].filter(Boolean).map((problem) => [it.ended, problem]);
  return [...Object.entries(omitted), ...mirrors.flatMap(problems)];
}
