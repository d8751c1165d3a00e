claim: A class that does not exist is named, at birth and in a roll, and a correction leaves no volume behind.
planned: true
spec: {shards: 1, copies: 2, storage: {type: Volume, className: missing}}
script:
  - !turns 10
  - !expect {condition: Progressing, status: "False", reason: StorageClassMissing}
  - !spec {storage: {type: Volume, className: ssd}}
  - !settle 60
  - !expect {condition: Persistent, status: "True", reason: OnDisk}
  - !expect-volumes "4:5Gi 5:5Gi 6:5Gi"
  - !spec {}
  - !turns 20
  - !expect {condition: Progressing, status: "False", reason: StorageClassMissing}
  - !spec {storage: {type: Volume, className: ssd}}
  - !settle 60
  - !expect-volumes "4:5Gi 5:5Gi 6:5Gi"
