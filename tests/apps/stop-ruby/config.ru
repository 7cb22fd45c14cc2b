require_relative "work"

run ->(env) do
  Work.new.perform if env["PATH_INFO"] == "/work"
  [200, {}, ["ok"]]
end
