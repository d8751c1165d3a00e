claim: After a finished upgrade no member can be made from the image of before. The status says why, and drains end all the same.
planned: true
spec: {shards: 1, copies: 2, image: "ringmaster-node:1"}
script:
  - !levels {"ringmaster-node:1": 15}
  - !settle 60
  - !spec {image: "ringmaster-node:2"}
  - !settle 240
  - !spec {image: "ringmaster-node:1"}
  - !turns 100
  - !expect {condition: Progressing, status: "False", reason: ImageTooOld}
  - !expect {condition: Degraded, status: "True", reason: ImageTooOld}
  - !drain node1
  - !uncordon node1
  - !drain node2
  - !uncordon node2
  - !spec {image: "ringmaster-node:2"}
  - !settle 200
  - !expect {condition: Redundant, status: "True", reason: EveryCopyInSync}
