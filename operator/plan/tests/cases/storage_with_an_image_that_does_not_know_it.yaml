claim: Members of an image from before storage do not pass as persistent.
planned: true
spec: {shards: 1, copies: 2, storage: {type: Volume}}
level: 7
script:
  - !settle 60
  - !expect {condition: Persistent, status: "False", reason: StorageUnsupported}
  - !expect {condition: Degraded, status: "True", reason: StorageUnsupported}
