claim: A shard that waits keeps its stale copy for as long as it takes, offers it, and resumes from it.
planned: false
spec: {shards: 2, copies: 2, consistency: {onDataLoss: Wait}}
script:
  - !settle 60
  - !cut-off [node2]
  - !turns 2
  - !restart-process 1
  - !turns 2
  - !cut-off []
  - !cordon node2
  - !turns 100
  - !expect {condition: Progressing, status: "False", reason: EveryCopyLost}
  - !spec {consistency: {onDataLoss: ResumeStale}}
  - !settle 120
  - !expect {condition: Redundant, status: "True", reason: EveryCopyInSync}
  - !expect {condition: DataLost, status: "True", reason: LastWritesLost}
