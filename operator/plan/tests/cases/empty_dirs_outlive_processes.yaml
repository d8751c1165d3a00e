claim: With Ephemeral, data outlive every process.
planned: false
spec: {shards: 1, copies: 2, storage: {type: Ephemeral, sync: always}}
script:
  - !settle 60
  - restart-every-process
  - !settle 100
  - !expect {condition: Ready, status: "True", reason: Serving}
  - !expect {condition: DataLost, status: "False", reason: NothingLost}
  - !expect {condition: Persistent, status: "True", reason: OnDisk}
