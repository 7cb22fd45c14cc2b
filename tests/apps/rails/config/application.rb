require "rails"
require "action_controller/railtie"

class Site < Rails::Application
  config.eager_load = true
  routes.append { root to: ->(_) { [200, {}, [File.read("site.css"), ", secret length #{Rails.application.secret_key_base.size}"]] } }
end
