# Work that lasts until the test ends it. See tests/e2e/test_stopping.py.
require "sidekiq"
require "socket"

class Work
  include Sidekiq::Job

  def perform
    TCPSocket.open(ENV["TEST_HOST"], ENV["TEST_PORT"]) do |socket|
      socket.puts ENV["FLYNN_PROCESS_TYPE"]
      socket.read(1)
      socket.puts "finished"
    end
  end
end

ARGV.each { |queue| Work.set(queue:).perform_async } if $PROGRAM_NAME == __FILE__
