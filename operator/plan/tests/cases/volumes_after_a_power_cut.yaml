claim: After every pod was lost at once the same members come back from their volumes, however long they read, and the status says what may be missing.
planned: false
spec: {shards: 1, copies: 2, storage: {type: Volume}}
script:
  - !settle 60
  - !expect {condition: Persistent, status: "True", reason: OnDisk}
  - !load-takes 200
  - kill-every-pod
  - !turns 150
  - !settle 100
  - !expect-members [1, 2, 3]
  - !expect {condition: Ready, status: "True", reason: Serving}
  - !expect {condition: Persistent, status: "True", reason: OnDisk}
  - !expect {condition: DataLost, status: "True", reason: LastWritesLost}
