// Counts with node-redis at the primary that a Sentinel names, and prints each count. In: SENTINEL_PORT, PASSWORD.
import { setTimeout as sleep } from 'node:timers/promises'
import { createSentinel } from 'redis'

const client = await createSentinel({
  name: 'mymaster',
  sentinelRootNodes: [{ host: '127.0.0.1', port: Number(process.env.SENTINEL_PORT) }],
  nodeClientOptions: { password: process.env.PASSWORD },
}).connect()
for (;;) {
  console.log(await client.incr('node-redis'))
  await sleep(20)
}
