# Runs an Active Record migration on a store.
# Arguments: the extension, the URI, and the body of the migration.
require 'active_record'
require 'sqlite3'

loader = SQLite3::Database.new(':memory:')
loader.enable_load_extension(true)
loader.load_extension(ARGV[0])

ActiveRecord::Base.establish_connection(adapter: 'sqlite3', database: ARGV[1])
ActiveRecord::Migration.verbose = false
ActiveRecord::Base.transaction { ActiveRecord::Migration::Current.new.instance_eval(ARGV[2]) }
