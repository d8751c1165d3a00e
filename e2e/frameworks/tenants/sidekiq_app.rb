# A Sidekiq job, for `sidekiq --require`. As a program, it enqueues the job and reads the dashboard's figures.
ENV["REDIS_URL"] = ENV.fetch("CACHE_URI")
require "sidekiq"
require "sidekiq/api"

$stdout.sync = true
TENANT = ENV.fetch("CACHE_USERNAME")

def report(error)
  print "error #{error.class}: #{error.message}\n"
end

class Note
  include Sidekiq::Job

  def perform(tenant, number)
    print "done #{tenant} #{number}\n"
  end
end

Sidekiq.configure_server { |config| config.error_handlers << ->(error, _context, _config) { report(error) } }

unless Sidekiq.server?
  1.step do |number|
    (number % 5).zero? ? Note.perform_in(2, TENANT, number) : Note.perform_async(TENANT, number)
    puts "enqueued #{TENANT} #{number}"
    workers = Sidekiq::Stats.new.processes_size
    puts "wrong #{workers} workers are registered" if workers > 1
    puts "ok #{number}"
  rescue StandardError => e
    report(e)
  ensure
    sleep 0.1
  end
end
