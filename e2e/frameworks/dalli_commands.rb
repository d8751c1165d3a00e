# Dalli at the port in PORT, with the protocol that the argument names. It says `passed`.
require "dalli"

def same(got, due)
  raise "#{got.inspect[0, 200]} instead of #{due.inspect[0, 200]}" unless got == due
end

server = "127.0.0.1:#{ENV.fetch('PORT')}"
# Its timeout of a second would make the test depend on a quiet machine.
cache = Dalli::Client.new(server, protocol: ARGV.fetch(0).to_sym, socket_timeout: 30)
row = { name: "John", marks: (1..5000).to_a }
cache.set("dalli", row, 60)
same cache.get("dalli"), row
cache.set("a key with späces", :sym)
same cache.get("a key with späces"), :sym
same cache.add("dalli", 1), false
same cache.replace("dalli-none", 1), ARGV[0] == "binary" ? nil : false
same cache.fetch("dalli-fetched") { 7 }, 7
same cache.fetch("dalli-fetched") { 8 }, 7
same !cache.cas("dalli-fetched") { |old| old + 1 }, false
same cache.cas("dalli-fetched") { |old| cache.set("dalli-fetched", 20) && old + 1 }, false
same cache.gat("dalli-fetched", 100), 20
same cache.touch("dalli-fetched", 100), true
same cache.incr("dalli-count", 1, 0, 2**64 - 2), 2**64 - 2
same cache.incr("dalli-count"), 2**64 - 1
same cache.decr("dalli-none"), nil
cache.set("dalli-raw", "b", 0, raw: true)
cache.append("dalli-raw", "c")
cache.prepend("dalli-raw", "a")
same cache.get("dalli-raw"), "abc"
many = (1..300).to_h { |number| ["dalli-#{number}", [number]] }
cache.quiet { many.each { |key, value| cache.set(key, value) } }
same cache.get_multi(*many.keys, "dalli-none"), many
same cache.delete("dalli"), true
same cache.delete("dalli"), false
same cache.version.values.map { |version| version[0, 3] }, ["1.6"]
same cache.stats.values.first.fetch("curr_items").to_i > 300, true
same cache.flush, [true]
same cache.get("dalli-1"), nil
puts "passed"
