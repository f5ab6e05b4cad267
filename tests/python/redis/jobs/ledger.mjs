// What the JavaScript programs of this folder share. See ledger.py.

import { appendFileSync, existsSync, writeFileSync } from "node:fs";
import { setTimeout } from "node:timers/promises";

export const URL = process.env.REDIS_URL;
export const LIMIT = 5;
const SIZES = [100, 5_000, 500_000];

export const payload = (number) => `${number},`.padStart(10, "0").repeat(SIZES[number % SIZES.length] / 10);

export const record = (name, number) => appendFileSync(name, `${number}\n`);

export async function* numbers() {
  for (let number = 0; !existsSync("stop"); number++) {
    yield number;
    record("sent", number);
    await setTimeout(20);
  }
}

export async function perform(number, data) {
  if (number === 0) {
    record("held", number);
    while (!existsSync("killed")) await setTimeout(20);
  }
  if (number % 20 === 3 && !existsSync(`failed-${number}`)) {
    writeFileSync(`failed-${number}`, "");
    throw new Error("first attempt");
  }
  record("done", data === payload(number) ? number : -1);
}
