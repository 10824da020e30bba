{#
  Makes a model a materialized view of a mirror, named SCHEMA__MODEL. The model's own relation is a
  plain view over it, which dbt may rename or drop without disturbing the mirror.
#}
{% materialization maniac_view, adapter='duckdb' %}
  {% set options = config.get('meta') or {} %}
  {% set mirror = options.get('mirror') or exceptions.raise_compiler_error(
      "A maniac_view needs the name of its mirror, such as +meta: {mirror: app}") %}
  {% if invocation_args_dict.get('empty') or invocation_args_dict.get('sample') %}
    {% do exceptions.raise_compiler_error("--empty and --sample would remove rows from the live views that read "
        ~ model.name ~ ": add --exclude config.materialized:maniac_view") %}
  {% endif %}
  {% set name = maniac.view_name(model) %}
  {% set arguments = maniac.literal(mirror) ~ ', ' ~ maniac.literal(name) %}
  {% set relation = this.incorporate(type='view') %}
  {% set existing = load_cached_relation(this) %}

  {# The mirror has a connection of its own, which sees only what has been committed. #}
  {{ run_hooks(pre_hooks, inside_transaction=False) }}
  {{ run_hooks(pre_hooks, inside_transaction=True) }}
  {% call statement('location', fetch_result=True) %}
    SELECT target FROM maniac_status() WHERE mirror = {{ maniac.literal(mirror) }} AND state <> 'Moved'
  {% endcall %}
  {% if config.get('contract').enforced %}
    {{ get_assert_columns_equivalent(sql) }}
  {% endif %}
  {{ adapter.commit() }}

  {% call statement('main', auto_begin=False) %}
    CALL maniac_view({{ arguments }}, {{ maniac.literal(maniac.with_view_names(sql, mirror)) }}
      {%- if options.get('refresh') %}, refresh := {{ maniac.literal(options.get('refresh')) }}{% endif %}
      {%- if options.get('deferred') %}, deferred := true{% endif %})
  {% endcall %}
  {% do run_query('CALL maniac_view_refresh(' ~ arguments ~ ')') %}

  {% set location = load_result('location')['data'][0][0] %}
  {% call statement('relation') %}
    {% if existing is not none and not existing.is_view %}DROP TABLE {{ existing }};{% endif %}
    CREATE OR REPLACE VIEW {{ relation }} AS FROM
      {% for part in location.rsplit('.', 1) %}{{ adapter.quote(part) }}.{% endfor %}{{ adapter.quote(name) }}
  {% endcall %}
  {% do persist_docs(relation, model) %}
  {{ run_hooks(post_hooks, inside_transaction=True) }}
  {{ adapter.commit() }}
  {{ run_hooks(post_hooks, inside_transaction=False) }}
  {{ return({'relations': [relation]}) }}
{% endmaterialization %}

{% macro view_name(node) %}
  {{ return(node.schema ~ '__' ~ node.alias) }}
{% endmacro %}

{% macro literal(value) %}
  {{ return("'" ~ value | string | replace("'", "''") ~ "'") }}
{% endmacro %}

{#
  Makes each ref() to a view of the same mirror read that view directly. A reference without an
  alias gets the model's name as one, because the query may qualify columns by it.
#}
{% macro with_view_names(query, mirror) %}
  {% set re, result = modules.re, namespace(query=query) %}
  {% set no_alias = '(?=(?:\\s|--.*\\n)*(?:[,);]|$|(?i:anti|asof|cross|except|full|group|having|inner|intersect|join'
      ~ '|left|limit|natural|offset|on|order|qualify|right|select|semi|union|using|where|window)\\b))' %}
  {% for node in graph.nodes.values()
      if node.resource_type == 'model' and node.config.materialized == 'maniac_view' and node.config.meta.mirror == mirror %}
    {% set view, alias = adapter.quote(maniac.view_name(node)), adapter.quote(node.alias) %}
    {% set reference = re.escape(node.relation_name) ~ '(?!\\w)' %}
    {% for after, replacement in [('(?=\\.)', alias), (no_alias, view ~ ' AS ' ~ alias), ('', view)] %}
      {% set result.query = re.split(reference ~ after, result.query) | join(replacement) %}
    {% endfor %}
  {% endfor %}
  {{ return(result.query) }}
{% endmacro %}
