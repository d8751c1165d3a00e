claim: A full disk and foreign files are named and left to people. A member with damaged files is replaced, by a spare whose own disk works.
planned: true
spec: {shards: 1, copies: 2, storage: {type: Volume}}
script:
  - !settle 60
  - !disk-problems {1: Full}
  - !settle 5
  - !expect {condition: Persistent, status: "False", reason: VolumeFull}
  - !disk-problems {1: Foreign}
  - !settle 5
  - !expect {condition: Degraded, status: "True", reason: ForeignFiles}
  - !disk-problems {1: Damaged, 4: ReadOnly}
  - !turns 200
  - !expect-members [1, 2, 3, 4]
  - !expect {condition: Persistent, status: "False", reason: FilesDamaged}
  - !settle 700
  - !expect-volumes "2:5Gi 3:5Gi 5:5Gi"
  - !expect {condition: Persistent, status: "True", reason: OnDisk}
