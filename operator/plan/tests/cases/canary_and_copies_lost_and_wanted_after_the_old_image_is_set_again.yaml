claim: A lost copy is made again although the ring refuses the image that is wanted, and so is a copy beyond those, since no canary has passed.
planned: false
spec: {shards: 1, copies: 2, image: "ringmaster-node:1"}
script:
  - !levels {"ringmaster-node:1": 15}
  - !settle 60
  - !spec {image: "ringmaster-node:2"}
  - !settle 300
  - !spec {image: "ringmaster-node:1"}
  - !lose-node node1
  - !turns 400
  - !expect {condition: Redundant, status: "True", reason: EveryCopyInSync}
  - !expect {condition: Progressing, status: "False", reason: ImageTooOld}
  - !spec {image: "ringmaster-node:1", copies: 3}
  - !turns 100
  - !expect {condition: Redundant, status: "True", reason: EveryCopyInSync}
  - !expect {condition: Progressing, status: "False", reason: ImageTooOld}
