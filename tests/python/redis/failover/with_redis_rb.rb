# Increments a key for ever, and prints each reply.
require "redis"

$stdout.sync = true
password = ENV.fetch("REDIS_PASSWORD")
sentinels = ENV.fetch("SENTINELS").split.map { |host| { host:, port: 6379, password: } }
client = Redis.new(url: "redis://mymaster", sentinels:, password:, timeout: 10, id: ARGV[0])
loop do
  begin
    puts client.incr(ARGV[0])
  rescue Redis::BaseError => error
    warn "#{ARGV[0]} #{error.inspect}"
  end
  sleep 0.1
end
