# Turn a Vagrant machine into a node. The first machine creates the cluster while the others install the release.
# They then join it. With libvirt, each machine has its own thread. Every step is safe to repeat.

require "etc"
require "json"
require "open3"

# Vagrant prints its own errors without a backtrace.
class LabError < Vagrant::Errors::VagrantError
  attr_reader :error_message

  def initialize(message)
    @error_message = message
    super()
  end
end

# An emulated node spends half a core on heartbeats and health checks alone. Without a core for each node, leases expire
# and the cluster never settles. libfaketime slows QEMU's clock, and with it every interval and timeout in the machine.
module LabClock
  def self.slowdown
    ENV["LAB_DRIVER"] == "qemu" ? Integer(ENV.fetch("LAB_SLOWDOWN", Etc.nprocessors < 3 ? 6 : 1)) : 1
  end

  def self.slowed?
    slowdown > 1
  end

  def self.library
    Dir["/usr/lib{,64,/*}/faketime/libfaketimeMT.so.1"].first
  end

  def self.qemu_environment
    { LD_PRELOAD: library, FAKETIME: "+0 x#{1.0 / slowdown}" }
  end
end

class LabNode
  GUEST_RELEASE = "/var/tmp/hostd.run"
  COMMAND_TIMEOUT_S = 3600
  RETRY_TIMEOUT_S = 1800
  RETRY_DELAY_S = 10
  PROGRESS_INTERVAL_S = 30
  CLOCK_SKEW_MAX_S = 3 # more than SSH's delay, and less than hostd reports
  SSH_ERRORS = %i[NetSSHException SSHConnectionRefused SSHConnectionReset SSHConnectionTimeout SSHDisconnected SSHNoRoute
                  SSHNotReady].map { |name| Vagrant::Errors.const_get(name) }
  SUCCESS_LINE = "lab: the script succeeded\n"
  CLUSTER_LOCK = Mutex.new # held while a machine creates the cluster or uses another's SSH connection

  def initialize(machine)
    @machine = machine
  end

  def check_requirements
    release_file unless done?(:installed) || done?(:is_node)
    return unless LabClock.slowed?
    raise LabError, "Slowing the machines' clocks needs libfaketime. Install it, or set LAB_SLOWDOWN=1." unless LabClock.library

    @machine.ui.warn("This machine's clock runs #{LabClock.slowdown} times slower than yours. See docs/clusters.md.")
  end

  def provision(address)
    copy_clock if done?(:is_node)
    once(:is_node) do
      if name == @machine.env.machine_names.first.to_s && peers.empty?
        CLUSTER_LOCK.synchronize do
          prepare(address)
          install("Creating the cluster") { create_cluster }
          configure_client
          mark(:is_node) # before the next machine gets the lock
        end
      else
        prepare(address)
        install("Installing the release") { run_release("--no-start") }
        step("Waiting for the cluster") { CLUSTER_LOCK.synchronize {} }
        copy_clock
        step("Joining the cluster") { join }
        configure_client
      end
    end
  end

  protected

  def done?(marker)
    @machine.data_dir.join(marker.to_s).exist? # Vagrant empties the directory when it destroys the machine
  end

  def running?
    @machine.state.id == :running
  end

  # Run a script, yield each line of its output, and return its standard output.
  # The script travels on standard input and is never shown, because it can contain a token.
  def run(script, sudo: true)
    output = { stdout: +"", stderr: +"" }
    # Vagrant reports status 0 if the connection is reset, so the script also confirms that it has reached its end.
    command = "timeout #{COMMAND_TIMEOUT_S} bash -euo pipefail <<'LAB'\n{\n#{script}\n} </dev/null\necho #{SUCCESS_LINE}LAB"
    status = @machine.communicate.execute(command, sudo: sudo, error_check: false) do |stream, data|
      text = data.dup.force_encoding("UTF-8").scrub
      output[stream] << text
      text.sub(SUCCESS_LINE, "").each_line(chomp: true) { |line| yield line } if block_given?
    end
    return output[:stdout].delete_suffix(SUCCESS_LINE) if status == 0 && output[:stdout].end_with?(SUCCESS_LINE)

    reason = { 0 => "lost connection", 124 => "timeout" }.fetch(status, "exit status #{status}")
    raise LabError, "#{reason} on #{name}: #{output[:stderr].lines.last(50).join.strip}"
  rescue *SSH_ERRORS => error
    raise LabError, "cannot reach #{name} with SSH: #{error.message.strip}"
  end

  private

  def name
    @machine.name.to_s
  end

  def peers
    machines = (@machine.env.machine_names - [@machine.name]).map { |other| @machine.env.machine(other, @machine.provider_name) }
    machines.map { |machine| LabNode.new(machine) }.select { |node| node.done?(:is_node) }
  end

  def release_file
    path = ENV["LAB_RELEASE"] || Pathname(__dir__).parent.glob("dist/*.run").max_by(&:mtime)
    return File.expand_path(path) if path && File.file?(path)

    raise LabError, "There is no release file at #{path || "dist/*.run"}. Build one with `make release FOR_TEST=1`, or set LAB_RELEASE."
  end

  def prepare(address)
    step("Preparing the machine") do
      run(<<~SH)
        if [[ $(hostname) != #{name} || $(ip -4 address) != *" #{address}/"* || ! -d /vagrant/examples ]]; then
          echo 'Vagrant did not finish creating this machine. Remove it with `vagrant destroy #{name}`.' >&2
          exit 1
        fi
        # By default hostd uses the address of the default route, which is the same on all VirtualBox machines.
        mkdir -p /etc/hostd
        [ -s /etc/hostd/hostd.toml ] || echo 'host_ip = "#{address}"' >/etc/hostd/hostd.toml
        # Give sshd and login sessions the weight of hostd. With the default, a command gets a twentieth of a busy core.
        systemctl set-property user.slice CPUWeight=1000
        systemctl set-property system.slice CPUWeight=1000
      SH
      run(<<~SH) if ENV["LAB_DRIVER"] == "qemu"
        grep -q ^election_timeout_s /etc/hostd/hostd.toml || echo 'election_timeout_s = 2.5' >>/etc/hostd/hostd.toml
        # QEMU translates a program again whenever its address changes, which doubles the time that it takes to start.
        echo kernel.randomize_va_space=0 >/etc/sysctl.d/hostd-lab.conf
        sysctl -qp /etc/sysctl.d/hostd-lab.conf
      SH
      next unless LabClock.slowed?

      once(:has_slow_clock) { run("[ $(timedatectl show --value -p CanNTP) = no ] || timedatectl set-ntp false") }
    end
  end

  # A slowed clock starts at the real time, and so is ahead of those that started earlier. The earliest time wins.
  def copy_clock
    return unless done?(:has_slow_clock)

    step("Setting the clock") do
      peers.select { |node| node.running? }.each do |peer|
        retrying do
          CLUSTER_LOCK.synchronize do
            time_s = Float(peer.run("date +%s.%3N"))
            run("(($(date +%s) < #{time_s.round + CLOCK_SKEW_MAX_S})) || timedatectl set-time @#{time_s}")
          end
        end
      end
    end
  end

  def install(title, &block)
    once(:installed) do
      step("Copying #{File.basename(release_file)}") { copy_release }
      step(title, &block)
      run("rm #{GUEST_RELEASE}")
    end
  end

  def run_release(options = "")
    run_installer("dpkg --configure -a\nVERBOSE=1 bash #{GUEST_RELEASE} #{options}")
  end

  # Once hostd runs, only the bootstrap remains, and it resumes much faster than the installer.
  def create_cluster
    begin
      return run_release unless hostd_active?
    rescue LabError
      raise unless hostd_active?
    end
    retrying { run_installer("hostd-bootstrap --hide-key --default-domain flynn.test --configure-cli") }
  end

  def hostd_active?
    run("systemctl is-active hostd || true") == "active\n"
  end

  # Unlike Vagrant's own upload, rsync skips a file that an interrupted run has already copied.
  def copy_release
    info = @machine.ssh_info
    ssh = ["ssh -p #{info[:port]} -o BatchMode=yes -o IdentitiesOnly=yes -o LogLevel=ERROR",
           "-o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null", # as in `vagrant ssh`
           *info[:private_key_path].map { |key| "-i '#{key}'" }].join(" ")
    output, status = Open3.capture2e("rsync", "--times", "--copy-links", "--whole-file", "--timeout=#{RETRY_TIMEOUT_S}",
                                     "--rsh", ssh, release_file, "#{info[:username]}@#{info[:host]}:#{GUEST_RELEASE}")
    raise LabError, output.strip unless status.success?
  end

  def join
    peer = peers.find { |node| node.running? }
    raise LabError, "no node of the cluster is running" unless peer

    retrying do
      if run("[ ! -e /var/lib/hostd/joined_by ] || echo admitted").empty?
        run_installer(CLUSTER_LOCK.synchronize { join_command(peer) })
      else
        run("systemctl start hostd\nhostd bootstrap --no-steps --configure-cli")
      end
    end
  end

  def join_command(peer)
    # The cluster may still list a destroyed machine, or an attempt that never received its credentials.
    is_listed = JSON.parse(peer.run("hostd nodes --json")).any? { |node| node["id"] == name }
    peer.run("hostd remove --force #{name}") if is_listed
    token = JSON.parse(peer.run("hostd token --json"))
    Vagrant::Util::CredentialScrubber.sensitive(token.fetch("secret")) # also hides it from `vagrant --debug`
    token.fetch("command")
  end

  def configure_client
    step("Waiting for this node's router") do
      retrying { run("curl -fsS --max-time 30 http://127.0.0.1/ping") }
    end
    step("Setting up flynn") do
      retrying { run(<<~SH, sudo: false) }
        sudo FLYNNRC=$HOME/.flynnrc hostd-bootstrap --no-steps --configure-cli
        sudo chown $USER ~/.flynnrc
        [ -e ~/.ssh/id_ed25519 ] || ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519
        flynn apps
      SH
    end
  end

  # Show the titles of the installer's steps. Its other lines appear as progress, and in an error.
  def run_installer(script)
    run("{\n#{script}\n} >&2") do |line|
      @progress = line.delete_prefix("----- ") unless line.strip.empty?
      @machine.ui.detail("#{elapsed_s} s: #{@progress}") if line.start_with?("----- ")
    end
  end

  def step(title)
    @started_s, @progress = monotonic_s, nil
    @machine.ui.output(title)
    reporter = Thread.new do
      loop do
        sleep PROGRESS_INTERVAL_S
        @machine.ui.detail("#{elapsed_s} s: #{title}#{" (#{@progress.strip[0, 160]})" if @progress}")
      end
    end
    yield
    @machine.ui.detail("#{elapsed_s} s: done")
  rescue LabError => error
    raise LabError, "#{title} failed: #{error.message}\n\nRun `vagrant up` again to resume."
  ensure
    reporter&.kill
  end

  def retrying
    yield
  rescue LabError => error
    deadline_s ||= monotonic_s + RETRY_TIMEOUT_S
    raise if monotonic_s > deadline_s

    @progress = "retrying after: #{error.message.lines.last(2).map(&:strip).join(" ")}"
    sleep RETRY_DELAY_S
    retry
  end

  def once(marker)
    return if done?(marker)

    yield
    mark(marker)
  end

  def mark(marker)
    @machine.data_dir.join(marker.to_s).write("")
  end

  def monotonic_s
    Process.clock_gettime(Process::CLOCK_MONOTONIC)
  end

  def elapsed_s
    (monotonic_s - @started_s).round
  end
end
