claim: Members whose StatefulSets and pods were all deleted are made again from their volumes. With sync always nothing is lost.
planned: false
spec: {shards: 1, copies: 2, storage: {type: Volume, sync: always}}
script:
  - !settle 60
  - kill-every-member
  - !settle 100
  - !expect-members [1, 2, 3]
  - !expect {condition: Ready, status: "True", reason: Serving}
  - !expect {condition: DataLost, status: "False", reason: NothingLost}
