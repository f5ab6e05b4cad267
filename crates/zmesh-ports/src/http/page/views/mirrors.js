// The mirrors whose target is this cluster, and their promotion.

import { get, send } from "../api.js";
import { count, duration, plural } from "../format.js";
import { badge, button, card, code, confirmed, heading, table, topicLink } from "../parts.js";

const STATES = {
  copying: ["copying", "warning"],
  following: ["following", "good"],
  no_contact: ["no contact", "critical"],
  promoted: ["promoted"],
};

export function mirrors(app) {
  let all = [], promotion;

  async function load() {
    all = (await get("v1/mirrors")).mirrors;
  }

  async function promote() {
    const question = "Stop all mirrors for good, and make their keys and topics writable?";
    if (!(await confirmed(question, "Promote"))) return;
    await app.act(async () => {
      promotion = (await send("POST", "v1/mirrors/promotion")).json;
      const result = promotion.consistent ? "The data is one state of the source." : "The data is not consistent.";
      return `Promoted ${plural(promotion.mirrors.length, "mirror")}. ${result}`;
    });
  }

  function render() {
    const isStandby = all.some((it) => it.state !== "promoted");
    return [
      heading("Mirrors"),
      promotion?.consistent === false && card("What the promotion lacks", null,
        table(lacking(promotion), (it) => it.join(), [["Data", (it) => it[0]], ["Problem", (it) => it[1]]])),
      card("Copies in this cluster", isStandby && button("Promote all", promote, { class: "danger" }),
        table(all, (it) => `${it.kind} ${it.name}`, [
          ["Data", (it) => (it.kind === "topic" ? topicLink(it.name) : ["keys ", code(`${it.name}*`)])],
          ["State", (it) => (it.lacks_space ? badge("disk full", "critical") : badge(...(STATES[it.state] ?? [it.state])))],
          ["Lag", (it) => (it.state === "no_contact" ? "unknown" : count(it.lag)), "number"],
          ["Behind", (it) => (it.lag_seconds == null ? "" : duration(it.lag_seconds)), "number"],
          ["Last contact", (it) => `${duration(it.silent_seconds)} ago`, "number"],
        ], "This cluster mirrors nothing.")),
    ];
  }

  return { load, render };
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
