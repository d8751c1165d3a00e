// The applications of `timed` that Node.js runs.
import assert from 'node:assert/strict'
import { setTimeout as sleep } from 'node:timers/promises'
import { Queue, QueueEvents, Worker } from 'bullmq'
import { Cluster } from 'ioredis'
import { createCluster } from 'redis'

const [application, host, port] = process.argv.slice(2)
const connection = { host, port: Number(port) }
// A lost connection is reported here; it is no error of a request.
const report = (error) => console.error(String(error))

const connect = {
  async ioredis() {
    const client = new Cluster([connection]).on('error', report)
    return (key, number) => client.set(key, number)
  },
  async 'node-redis'() {
    const client = createCluster({ rootNodes: [{ url: `redis://${host}:${port}` }] }).on('error', report)
    await client.connect()
    return (key, number) => client.set(key, number)
  },
  async BullMQ() {
    // Its scripts use several keys, which the braces put into one slot.
    const name = `{jobs-${port}}`
    const queue = new Queue(name, { connection }).on('error', report)
    const events = new QueueEvents(name, { connection }).on('error', report)
    new Worker(name, async (job) => job.data.number * 2, { connection }).on('error', report)
    await events.waitUntilReady()
    return async (key, number) => {
      const job = await queue.add(key, { number }, { removeOnComplete: 100 })
      assert.equal(await job.waitUntilFinished(events, 30_000), number * 2)
    }
  },
}

const request = await connect[application]()
for (let number = 0; ; number++) {
  const began = performance.now()
  try {
    await request(`${application}:${number % 100}`, number)
    console.log(performance.now() - began)
  } catch (error) {
    console.log(`! ${error}`.replaceAll('\n', ' '))
  }
  await sleep(50)
}
