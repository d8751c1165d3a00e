claim: Members whose StatefulSets and pods were all deleted are made again for the volumes that they have, and rolled afterwards. With sync always nothing is lost.
planned: false
spec: {shards: 1, copies: 2, storage: {type: Volume, sync: always, logVolume: {}}}
script:
  - !settle 60
  - kill-every-member
  - !spec {storage: {type: Volume, sync: always}}
  - !turns 4
  - !expect {condition: Ready, status: "True", reason: Serving}
  - !settle 400
  - !expect {condition: DataLost, status: "False", reason: NothingLost}
