claim: A member whose volume somebody deletes is replaced spare first.
planned: true
spec: {shards: 1, copies: 2, storage: {type: Volume}}
script:
  - !settle 60
  - !delete-volumes 1
  - !settle 200
  - !expect-volumes "2:5Gi 3:5Gi 4:5Gi"
  - !expect {condition: Persistent, status: "True", reason: OnDisk}
