claim: One of the shards that go holds most of the data. Only its own slots count as that full, so the shard that is left has room.
planned: true
spec: {shards: 3, copies: 1, memory: {max: 1Gi, policy: noeviction}, storage: {type: Memory}}
script:
  - !settle 60
  - !hold-data-in {0: 100, 1: 600, 2: 100}
  - !spec {shards: 1}
  - !settle 200
  - !expect {condition: Progressing, status: "False", reason: Settled}
