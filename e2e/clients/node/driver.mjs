// The ledger's driver for ioredis with its defaults. In: commands. Out: replies, as ../README.md describes.
import { Socket } from "node:net";
import { createInterface } from "node:readline";

import { Cluster, Command, Redis } from "ioredis";

const FIRST_SOCKET = 3;

function main() {
  const [target, workers] = process.argv.slice(2);
  const client = connect(JSON.parse(target));
  for (let worker = 0; worker < Number(workers); worker++) serve(client, new Socket({ fd: FIRST_SOCKET + worker }));
  console.log("ready");
  process.stdin.resume().on("end", () => {
    client.disconnect();
    process.exit();
  });
}

function connect({ host, port, password, patient, plain, sentinel }) {
  const address = { host, port };
  const redisOptions = { password: password || undefined };
  let client;
  if (sentinel) client = new Redis({ sentinels: [address], name: sentinel, ...redisOptions });
  else if (plain) client = new Redis({ ...address, ...redisOptions });
  else client = new Cluster([address], { redisOptions, ...(patient && { maxRedirections: 50 }) });
  // Errors of connections; those that reach the application come back from its commands.
  return client.on("error", (error) => process.stderr.write(`${error}\n`));
}

function serve(client, socket) {
  createInterface({ input: socket }).on("line", async (line) => {
    const reply = await execute(client, JSON.parse(line));
    socket.write(`${JSON.stringify(reply)}\n`);
  });
}

async function execute(client, [op, ...args]) {
  const reply = { unanswered: 0, began_ns: nowNs() };
  try {
    const value = await send(client, op.toLowerCase(), args, () => (reply.unanswered += 1));
    reply.value = value === null ? null : String(value);
  } catch (error) {
    reply.error = `${error.name}: ${error.message}`;
    reply.unknown = reply.unanswered > 0 || !isAnswer(error);
  }
  reply.ended_ns = nowNs();
  return reply;
}

// Ioredis sends a command again by itself when the connection breaks on which it waits, and tells only of the last attempt.
function send(client, name, args, onUnanswered) {
  const command = new Command(name, args, { replyEncoding: "utf8" });
  if (!client.isCluster) {
    // This client resends a command without rejecting it first.
    let sent = 0;
    command.toWritable = (socket) => {
      if (sent++ > 0) onUnanswered();
      return Command.prototype.toWritable.call(command, socket);
    };
  }
  const answer = client.sendCommand(command);
  const reject = command.reject;
  command.reject = (error) => {
    if (!isAnswer(error)) onUnanswered();
    reject(error);
  };
  return answer;
}

function isAnswer(error) {
  return error.name === "ReplyError";
}

function nowNs() {
  return Number(process.hrtime.bigint());
}

main();
