# `GET /square/12` queues a job and waits for its result.
require_relative "square"

run ->(env) do
  number = env["PATH_INFO"][%r{\A/square/(\d+)\z}, 1]
  next [200, {}, ["Try /square/12\n"]] unless number

  id = Square.perform_async(number.to_i)
  result = 200.times.lazy.filter_map { sleep 0.1; Sidekiq.redis { |redis| redis.call("GET", id) } }.first
  result ? [200, {}, ["Job #{id}: #{result}\n"]] : [503, {}, ["No result\n"]]
end
