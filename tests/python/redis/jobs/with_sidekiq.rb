# A Sidekiq job. As a script, it submits jobs and prints how many succeeded. See ledger.py.

require "sidekiq"
require "sidekiq/api"

Sidekiq.options[:poll_interval_average] = 0.5
if ENV.key?("SENTINELS")
  sentinels = ENV["SENTINELS"].split.map { |host| { host:, port: 6379, password: ENV["REDIS_PASSWORD"] } }
  redis = { url: ENV["REDIS_URL"].sub(/@[^\/]+/, "@mymaster"), sentinels: }
  Sidekiq.configure_server { |config| config.redis = redis }
  Sidekiq.configure_client { |config| config.redis = redis }
end

def record(name, number) = File.write(name, "#{number}\n", mode: "a")
def payload(number) = format("%09d,", number) * ([100, 5_000, 500_000][number % 3] / 10)

class Job
  include Sidekiq::Worker
  sidekiq_retry_in { 1 }

  def perform(number, data)
    if number.zero?
      record("held", number)
      sleep 0.02 until File.exist?("killed")
    end
    if number % 20 == 3 && !File.exist?("failed-#{number}")
      File.write("failed-#{number}", "")
      raise "first attempt"
    end
    record("done", data == payload(number) ? number : -1)
    Sidekiq.redis { |redis| redis.incr("succeeded") }
  end
end

if $PROGRAM_NAME == __FILE__
  sent = 0
  until File.exist?("stop")
    sent % 5 == 4 ? Job.perform_in(1, sent, payload(sent)) : Job.perform_async(sent, payload(sent))
    record("sent", sent)
    sent += 1
    sleep 0.02
  end
  succeeded = -> { Sidekiq.redis { |redis| redis.get("succeeded").to_i } }
  sleep 0.1 until succeeded.call >= sent
  stats = Sidekiq::Stats.new
  abort "jobs remain" unless [stats.enqueued, stats.scheduled_size, stats.retry_size, stats.dead_size].all?(0)
  puts succeeded.call
end
