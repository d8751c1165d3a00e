// Fills a BullMQ queue with the given number of jobs, and drains it. test_bucket_queues.py reads the output.
import { Queue, Worker } from 'bullmq'

const options = { connection: { url: process.env.CACHE_URI } }
const queue = new Queue('backlog', options)
const worker = new Worker('backlog', async () => {}, { ...options, autorun: false })
await worker.waitUntilReady()
console.log(`workers ${(await queue.getWorkers()).length}`)
await worker.close()

const jobs = Array.from({ length: 1000 }, (_, number) => ({ name: 'job', data: { number } }))
for (let added = 0; added < Number(process.argv[2]); added += jobs.length) await queue.addBulk(jobs)
console.log(`waiting ${await queue.getWaitingCount()}`)
const began = Date.now()
await queue.drain()
console.log(`waiting ${await queue.getWaitingCount()}`)
console.log(`drained in ${Date.now() - began} ms`)
await queue.close()
