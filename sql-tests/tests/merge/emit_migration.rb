# Prints the SQL of two migrations as Rails runs it, with `-- next` between them.
require "active_record"

ActiveRecord::Base.establish_connection(adapter: "sqlite3", database: ":memory:")
db = ActiveRecord::Base.connection
ActiveSupport::Notifications.subscribe("sql.active_record") do |*, event|
  puts "#{event[:sql]};" unless event[:name] == "SCHEMA" || event[:sql].match?(/\A\s*SELECT/)
end
db.create_table(:books) do |table|
  table.text :title
  table.text :price
end
puts "-- next"
db.transaction do
  db.change_column_null :books, :price, false, "0"
  db.change_column :books, :price, :integer, null: false
  db.add_index :books, :title, unique: true
  db.rename_column :books, :title, :name
  db.add_column :books, :stock, :integer, default: 1
end
