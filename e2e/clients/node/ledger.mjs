// ledger-node is the ledger's writer on ioredis with its defaults. See ../README.md for its flags, its work and its output.
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { parseArgs } from "node:util";

import { Cluster, Command, Redis } from "ioredis";

import { Counter, Register } from "./memory.mjs";
import { Record } from "./record.mjs";

const WRITER = "node";
const WRITERS = ["go", "node", "python"];
const WORKERS_OF_NOTES = 2;
const KEPT_KEYS = 100;
// How many deleted keys a worker remembers, to see that they stay deleted.
const DROPPED_KEYS = 5000;
const ELEMENTS = 32;
const WRITES_PER_CYCLE = 8;
const VERIFY_MS = 60_000;
const PADDING = "v".repeat(64);

async function main() {
  const { values: flags } = parseArgs({
    options: {
      host: { type: "string", default: "127.0.0.1" },
      port: { type: "string", default: "6379" },
      password: { type: "string", default: "" },
      seconds: { type: "string", default: "0" },
      rate: { type: "string", default: "300" },
      "keys-prefix": { type: "string", default: "ledger" },
      workers: { type: "string", default: "8" },
      patient: { type: "boolean", default: false },
      plain: { type: "boolean", default: false },
      sentinel: { type: "string", default: "" },
    },
  });
  const seconds = Number(flags.seconds);
  const record = new Record(WRITER);
  const stop = new AbortController();
  for (const signal of ["SIGTERM", "SIGINT"]) process.on(signal, () => stop.abort());
  if (seconds > 0) sleep(seconds * 1000).then(() => stop.abort());
  const ticks = setInterval(() => record.tick(), 1000);

  const client = connect(flags);
  const workers = Array.from(
    { length: Number(flags.workers) },
    (_, number) => new Worker(client, record, flags["keys-prefix"], number, stop.signal),
  );
  obey(flags, record, stop, workers);
  await Promise.all(workers.map((worker) => worker.run(Number(flags.rate) / workers.length)));
  clearInterval(ticks);
  record.stop();
  await Promise.all(workers.map((worker) => worker.verify()));
  record.summary();
  workers[0].client.disconnect();
  process.stdin.destroy();
}

function connect({ host, port, password, patient, plain, sentinel }) {
  const [address, redisOptions] = [{ host, port: Number(port) }, { password: password || undefined }];
  let client;
  if (sentinel) client = new Redis({ sentinels: [address], name: sentinel, ...redisOptions });
  else if (plain) client = new Redis({ ...address, ...redisOptions });
  else client = new Cluster([address], { redisOptions, ...(patient && { maxRedirections: 50 }) });
  // Errors of connections; those that reach the application come back from its commands.
  return client.on("error", (error) => process.stderr.write(`${error}\n`));
}

// Follows the lines of standard input; without a time of its own the ledger stops where they end.
async function obey(flags, record, stop, workers) {
  for await (const line of createInterface({ input: process.stdin })) {
    if (line.startsWith("phase ")) record.phase(line.slice("phase ".length));
    if (line.startsWith("move ")) {
      const [, host, port] = line.split(" ");
      await move(workers, connect({ ...flags, host, port }));
      record.print({ kind: "moved" });
    }
  }
  if (Number(flags.seconds) === 0) stop.abort();
}

// Gives the workers a new client, and closes the old one when its last request has ended.
async function move(workers, client) {
  const old = workers[0].client;
  for (const worker of workers) {
    worker.client = client;
    await worker.step;
  }
  old.disconnect();
}

// Owns keys that nobody else writes, and has one request under way at a time.
class Worker {
  serial = 0;
  position = 0;
  counted = null;
  step = null;
  counter = new Counter();
  // Attempts at the request under way that ended without the server's answer: each may have had its effect.
  unanswered = 0;
  fresh = [];
  dropped = [];
  fields = Array.from({ length: ELEMENTS }, (_, n) => new Register(`field-${n}`));
  members = Array.from({ length: ELEMENTS }, (_, n) => new Register(`member-${n}`));

  constructor(client, record, prefix, number, stopped) {
    Object.assign(this, { client, record, prefix, number, stopped });
  }

  async run(writesPerSecond) {
    const cycleMs = (1000 * WRITES_PER_CYCLE) / writesPerSecond;
    let next = performance.now() + Math.random() * cycleMs;
    while (!this.stopped.aborted) {
      await sleep(Math.max(0, next - performance.now()), null, { signal: this.stopped }).catch(() => {});
      for (const work of [
        "increment", "setFresh", "setField", "increment", "setFresh", "setMember", "readOwn", "leaveNote", "readOthers",
        "dropOld",
      ]) {
        if (this.stopped.aborted) return;
        this.step = this[work]();
        await this.step;
      }
      next = Math.max(next + cycleMs, performance.now());
    }
  }

  async increment() {
    const key = this.key("counter");
    const { answer, error, isUnknown } = await this.do("INCR", key, true, () => this.send("incr", key));
    this.counter.repeats += isUnknown ? Math.max(0, this.unanswered - 1) : this.unanswered;
    if (error) {
      if (isUnknown) this.counter.slack += 1;
      return;
    }
    this.counter.judge(this.record, "INCR", key, answer);
    const now = performance.now();
    if (this.counted !== null) this.record.gap(now - this.counted);
    this.counted = now;
  }

  async setFresh() {
    const value = this.unique();
    const register = new Register(this.key(`fresh-${this.serial}`));
    await this.write("SET", register.name, register, value, () => this.send("set", register.name, value));
    this.fresh.push(register);
  }

  async setField() {
    const [key, field, value] = [this.key("hash"), this.fields[this.position % ELEMENTS], this.unique()];
    await this.compare("HGET", key, field, this.hashGet);
    await this.write("HSET", key, field, value, () => this.send("hset", key, field.name, value));
  }

  async setMember() {
    const [key, member] = [this.key("zset"), this.members[this.position % ELEMENTS]];
    this.position += 1;
    await this.compare("ZSCORE", key, member, this.score);
    this.serial += 1;
    const score = this.serial;
    await this.write("ZADD", key, member, `${score}`, () => this.send("zadd", key, score, member.name));
  }

  async readOwn() {
    if (this.fresh.length > 0) await this.compare("GET", "", this.fresh[random(this.fresh.length)], this.get);
  }

  async dropOld() {
    while (this.fresh.length > KEPT_KEYS) {
      const old = this.fresh.shift();
      await this.compare("GET", "", old, this.get);
      const { answer, error } = await this.do("DEL", old.name, true, () => this.send("del", old.name));
      if (!error && answer !== 1 && old.value !== null && old.maybe.length === 0) {
        this.record.wrong(this.unanswered > 0 ? "repeated" : "lost", "DEL", old.name, "1", `${answer}`);
      }
      if (!error && old.maybe.length === 0) this.dropped = [...this.dropped, old.name].slice(-DROPPED_KEYS);
    }
  }

  // Tells the other writers the counter's acknowledged value. It only grows, so they can check it at any time.
  async leaveNote() {
    if (this.number >= WORKERS_OF_NOTES) return;
    const key = this.key("note");
    await this.do("SET", key, true, () => this.send("set", key, this.counter.floor));
  }

  async readOthers() {
    const worker = `${this.prefix}:${WRITERS[random(WRITERS.length)]}:${random(WORKERS_OF_NOTES)}`;
    const [noteKey, key] = [`${worker}:note`, `${worker}:counter`];
    const { answer: note } = await this.do("GET", noteKey, false, () => this.client.get(noteKey));
    if (!note) return;
    const { answer: found, error } = await this.do("GET", key, false, () => this.client.get(key));
    if (!error && Number(found) < Number(note)) this.record.wrong("lost", "GET", key, `${note}..`, found ?? "0");
  }

  // Reads back everything that was acknowledged.
  async verify() {
    const deadline = performance.now() + VERIFY_MS;
    if (this.counter.floor > 0 || this.counter.slack > 0) {
      const key = this.key("counter");
      const value = await this.verifyOne(deadline, () => this.client.get(key));
      if (value !== undefined) this.counter.judge(this.record, "GET", key, Number(value));
    }
    const registers = [
      ...this.fresh.map((register) => ["GET", "", register, this.get]),
      ...this.fields.map((field) => ["HGET", this.key("hash"), field, this.hashGet]),
      ...this.members.map((member) => ["ZSCORE", this.key("zset"), member, this.score]),
    ];
    for (const [op, key, register, read] of registers) {
      if (register.value === null) continue;
      const found = await this.verifyOne(deadline, () => read.call(this, key, register.name));
      if (found !== undefined) register.compare(this.record, op, key, found);
    }
    for (const name of this.dropped) {
      const found = await this.verifyOne(deadline, () => this.get("", name));
      if (found !== undefined && found !== null) this.record.wrong("lost", "GET", name, "(deleted)", found);
    }
  }

  async verifyOne(deadline, read) {
    for (;;) {
      try {
        const value = await read();
        this.record.verifiedOne(true);
        return value;
      } catch {
        if (performance.now() > deadline) {
          this.record.verifiedOne(false);
          return undefined;
        }
        await sleep(100);
      }
    }
  }

  get(_, name) {
    return this.client.get(name);
  }

  hashGet(key, name) {
    return this.client.hget(key, name);
  }

  score(key, name) {
    return this.client.zscore(key, name);
  }

  async write(op, key, register, value, command) {
    const { error, isUnknown } = await this.do(op, key, true, command);
    if (!error) register.value = value;
    else if (isUnknown) register.maybe.push(value);
  }

  async compare(op, key, register, read) {
    const { answer, error } = await this.do(op, key + register.name, false, () =>
      read.call(this, key, register.name),
    );
    if (!error) register.compare(this.record, op, key, answer);
  }

  // Sends a write. Ioredis sends it again by itself when the connection breaks on which it waits, and tells only of the last
  // attempt; `unanswered` counts the others.
  send(name, ...args) {
    const command = new Command(name, args, { replyEncoding: "utf8" });
    if (!this.client.isCluster) {
      // This client resends a command without rejecting it first.
      let sent = 0;
      command.toWritable = (socket) => {
        if (sent++ > 0) this.unanswered += 1;
        return Command.prototype.toWritable.call(command, socket);
      };
    }
    const answer = this.client.sendCommand(command);
    const reject = command.reject;
    command.reject = (error) => {
      if (!isAnswer(error)) this.unanswered += 1;
      reject(error);
    };
    return answer;
  }

  async do(op, key, isWrite, command) {
    const began = performance.now();
    this.unanswered = 0;
    try {
      const answer = await command();
      this.record.done(isWrite, performance.now() - began);
      return { answer };
    } catch (error) {
      // Whether the command may have had its effect.
      const isUnknown = this.unanswered > 0 || !isAnswer(error);
      this.record.failed(op, key, isUnknown, performance.now() - began, error);
      // An application, too, would not ask again at once.
      await sleep(5);
      return { error, isUnknown };
    }
  }

  key(name) {
    return `${this.prefix}:${WRITER}:${this.number}:${name}`;
  }

  unique() {
    this.serial += 1;
    return `${WRITER}-${this.number}-${this.serial}-${PADDING}`;
  }
}

function random(below) {
  return Math.floor(Math.random() * below);
}

function isAnswer(error) {
  return error.name === "ReplyError";
}

await main();
