claim: Another type of storage replaces members spare first, and the volumes of retired members go.
planned: true
spec: {shards: 1, copies: 2, maintenance: {lingerSeconds: 5}}
script:
  - !settle 60
  - !spec {storage: {type: Volume}}
  - !turns 5
  - !expect {condition: Persistent, status: "False", reason: StorageChanging}
  - !settle 300
  - !expect {condition: Persistent, status: "True", reason: OnDisk}
  - !expect-volumes "4:5Gi 6:5Gi 7:5Gi"
  - !spec {storage: {type: Memory}}
  - !settle 300
  - !expect-volumes ""
