// ioredis over TLS: see ../test_tls.py.
import assert from 'node:assert/strict'
import { readFileSync } from 'node:fs'
import { checkServerIdentity } from 'node:tls'
import { Cluster } from 'ioredis'

// Node's own check. ioredis reports its failure as a closed connection, so the cause is printed here.
function checkAloud(host, certificate) {
  const error = checkServerIdentity(host, certificate)
  if (error) console.error(error.code)
  return error
}

const cluster = new Cluster([{ host: 'localhost', port: Number(process.env.TLS_PORT) }], {
  dnsLookup: (host, done) => done(null, host),
  clusterRetryStrategy: (times) => (times > 5 ? null : 200),
  redisOptions: { tls: { ca: readFileSync(process.env.CA), checkServerIdentity: checkAloud } },
})
cluster.on('error', (error) => console.error(error, error.lastNodeError))
for (let number = 0; number < 100; number++) {
  await cluster.set(`ioredis:${number}`, number)
  assert.equal(await cluster.get(`ioredis:${number}`), String(number))
}
await cluster.quit()
console.log('passed')
