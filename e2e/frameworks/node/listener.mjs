// Subscribes with the library that it is told, and writes down each message that it hears. In: the library; CLUSTER_PORT, or PORT without the
// cluster protocol.
import Redis, { Cluster } from 'ioredis'
import { createClient, createCluster } from 'redis'

const { CLUSTER_PORT, PORT } = process.env
const hear = (message) => console.log(message)
// An application writes errors to its log and goes on.
const report = (error) => console.error(String(error))

const listen = {
  async ioredis() {
    // The aid: a Cluster that only subscribes never reads the topology again.
    const aid = { slotsRefreshInterval: 10_000 }
    const client = CLUSTER_PORT ? new Cluster([{ host: '127.0.0.1', port: Number(CLUSTER_PORT) }], aid) : new Redis(Number(PORT))
    client.on('error', report)
    client.on('message', (channel, message) => hear(message))
    await client.subscribe('news')
  },
  async 'node-redis'() {
    const client = CLUSTER_PORT
      ? createCluster({ rootNodes: [{ url: `redis://127.0.0.1:${CLUSTER_PORT}` }] })
      : createClient({ url: `redis://127.0.0.1:${PORT}` })
    client.on('error', report)
    await client.connect()
    await client.subscribe('news', hear)
  },
}

await listen[process.argv[2]]()
