claim: A drain ends although no member can be made from the present specification, by spares that are made as those they replace.
planned: true
spec: {shards: 2, copies: 2}
script:
  - !settle 60
  - !spec {image: bad:2}
  - !turns 10
  - !drain node1
  - !uncordon node1
  - !turns 20
  - !expect {condition: Redundant, status: "True", reason: EveryCopyInSync}
  - !expect {condition: Progressing, status: "False", reason: ImagePullBackOff}
  - !spec {image: "ringmaster-node:2"}
  - !settle 300
  - !expect-image "ringmaster-node:2"
