# redis-rb: its subscribe() lasts as long as the connection, so applications call it in a loop. In: CLUSTER_PORT, or PORT without the cluster protocol;
# HOST.
require "redis"

$stdout.sync = true
HOST = ENV.fetch("HOST", "127.0.0.1")

def connect
  return Redis.new(host: HOST, port: ENV["PORT"]) if ENV["PORT"]
  Redis.new(cluster: ["redis://#{HOST}:#{ENV["CLUSTER_PORT"]}"])
end

client = connect
loop do
  client.subscribe("news") { |on| on.message { |_channel, message| puts message } }
  abort "it ended without an error, and the application unsubscribed nothing"
rescue Redis::BaseError => error
  warn error.message
  sleep 0.1
end
