// A BullMQ worker (`work`) or producer. test_tenants.py describes the input and output.
import { setTimeout as sleep } from 'node:timers/promises'
import { Queue, QueueEvents, Worker } from 'bullmq'

const tenant = process.env.CACHE_USERNAME
const options = { connection: { url: process.env.CACHE_URI } }
const report = (error) => console.log(`error ${error}`)

async function note({ data }) {
  console.log(`done ${data.tenant} ${data.number}`)
  return tenant
}

async function produce() {
  const queue = new Queue('notes', options).on('error', report)
  const events = new QueueEvents('notes', options).on('error', report)
  await events.waitUntilReady()
  for (let number = 1; ; number++) {
    await sleep(100)
    try {
      const job = await queue.add('note', { tenant, number }, { delay: number % 5 ? 0 : 2000 })
      console.log(`enqueued ${tenant} ${number}`)
      if (number % 5 === 4) {
        const worker = await job.waitUntilFinished(events)
        if (worker !== tenant) console.log(`wrong ${worker} ran the job`)
      }
      console.log(`ok ${number}`)
    } catch (error) {
      report(error)
    }
  }
}

if (process.argv[2] === 'work') new Worker('notes', note, options).on('error', report)
else await produce()
