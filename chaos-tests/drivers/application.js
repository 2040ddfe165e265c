// Three clients of node-postgres that commit until they are killed; see README.md.
const { setTimeout: sleep } = require("node:timers/promises");
const { Client } = require("pg");

/**
 * Commits rows, and connects again after each error.
 * @param {string} kind
 * @param {number} sleepS
 * @param {boolean} keepsSession
 */
async function work(kind, sleepS, keepsSession) {
  for (;;) {
    const session = new Client(JSON.parse(process.argv[2]));
    // The next query fails too.
    session.on("error", () => {});
    try {
      await session.connect();
      for (;;) {
        await session.query(`INSERT INTO visits SELECT FROM pg_sleep(${sleepS})`);
        console.log(`${kind} ok`);
        if (!keepsSession) break;
        await sleep(20);
      }
    } catch (error) {
      console.log(`${kind} ${JSON.stringify(String(error))}`);
    }
    session.end().catch(() => {});
    await sleep(50);
  }
}

work("short", 0, true);
work("long", 0.3, true);
work("visitor", 0, false);
