# Dalli with its defaults at the port in PORT, as a writer of test_memcached_ledgers.py.
require "dalli"
require "logger"

Dalli.logger = Logger.new($stderr, level: :info)
cache = Dalli::Client.new("127.0.0.1:#{ENV.fetch('PORT')}", protocol: :meta)
$stdout.sync = true
$stdin.each_line do |line|
  command, key, value = line.split
  puts command == "incr" ? cache.incr(key).inspect : !!cache.set(key, value, nil, raw: true)
rescue Dalli::DalliError => error
  puts "#{error.class}: #{error.message.inspect}"
end
