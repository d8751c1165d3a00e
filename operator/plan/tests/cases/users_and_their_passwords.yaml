claim: Users and settings come, change and go without replacing a member, and a user whose Secret is deleted keeps its password.
planned: true
spec: {shards: 1, copies: 3, auth: {generatePassword: false}}
script:
  - !settle 60
  - !passwords {shop: "old"}
  - !spec
    auth:
      users:
        - {name: shop, rules: "~shop:* +@read", passwordSecret: {name: shop-cache}}
        - {name: default, rules: "off"}
    config: {notify-keyspace-events: Ex}
  - !settle 10
  - !passwords {shop: "old\nnew"}
  - !settle 10
  - !passwords {shop: null}
  - !settle 10
  - !expect {condition: Degraded, status: "True", reason: PasswordMissing}
  - !passwords {}
  - !spec {}
  - !settle 10
  - !expect {condition: Degraded, status: "False", reason: AsExpected}
  - !expect-members [1, 2, 3]
