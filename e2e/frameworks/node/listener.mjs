// Subscribes with the library that it is told, and writes down each message that it hears. In: the library; CLUSTER_PORT, or PORT without the
// cluster protocol; HOST; AIDED.
import Redis, { Cluster } from 'ioredis'
import { createClient, createCluster } from 'redis'

const { AIDED, CLUSTER_PORT, HOST = '127.0.0.1', PORT } = process.env
const hear = (message) => console.log(message)
// An application writes errors to its log and goes on.
const report = (error) => console.error(String(error))

const listen = {
  async ioredis() {
    // The aid: a Cluster that only subscribes never reads the topology again.
    const aid = AIDED ? { slotsRefreshInterval: 10_000 } : {}
    const client = CLUSTER_PORT ? new Cluster([{ host: HOST, port: Number(CLUSTER_PORT) }], aid) : new Redis(Number(PORT), HOST)
    client.on('error', report)
    client.on('message', (channel, message) => hear(message))
    await client.subscribe('news')
  },
  async 'node-redis'() {
    const client = CLUSTER_PORT
      ? createCluster({ rootNodes: [{ url: `redis://${HOST}:${CLUSTER_PORT}` }] })
      : createClient({ url: `redis://${HOST}:${PORT}` })
    client.on('error', report)
    await client.connect()
    await client.subscribe('news', hear)
  },
}

await listen[process.argv[2]]()
