claim: Where no member knows the ring there is nothing to recover, and what gives up the data is named.
planned: false
spec: {shards: 1, copies: 2}
script:
  - !settle 60
  - kill-every-pod
  - !refuse-to-recover there is nothing to recover from
  - !settle 150
  - !expect {condition: DataLost, status: "True", reason: RingLost}
