claim: A volume that fills up is told of, and grows without a spare. A smaller size replaces the members.
planned: true
spec: {shards: 2, copies: 2, storage: {type: Volume, size: 4Gi}, maintenance: {lingerSeconds: 5}}
script:
  - !settle 60
  - !fill-volumes 3400
  - !turns 1
  - !expect {condition: Persistent, status: "True", reason: VolumeAlmostFull}
  - !expect {condition: Degraded, status: "True", reason: VolumeAlmostFull}
  - !spec {storage: {type: Volume, size: 8Gi}}
  - !settle 20
  - !expect {condition: Persistent, status: "True", reason: OnDisk}
  - !expect-volumes "1:8Gi 2:8Gi 3:8Gi 4:8Gi"
  - !spec {storage: {type: Volume, size: 6Gi}}
  - !settle 300
  - !expect-volumes "5:6Gi 6:6Gi 7:6Gi 9:6Gi"
