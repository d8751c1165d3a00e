claim: A member that foreign files keep out of sync does not count as stalled. Its volume stays until somebody gives it up.
planned: false
spec: {shards: 1, copies: 2, storage: {type: Volume, sync: always}}
script:
  - !settle 60
  - !disk-problems {2: Foreign}
  - !restart-process 2
  - !turns 150
  - !expect {condition: Degraded, status: "True", reason: ForeignFiles}
  - !expect-members [1, 2, 3]
  - !delete-volumes 2
  - !settle 200
  - !expect-volumes "1:5Gi 3:5Gi 4:5Gi"
