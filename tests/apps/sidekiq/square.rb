require "sidekiq"

class Square
  include Sidekiq::Job

  def perform(number)
    Sidekiq.redis { |redis| redis.call("SET", jid, number**2, "EX", 60) }
  end
end
