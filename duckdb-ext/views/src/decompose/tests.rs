//! Tables of queries with their steps or refusals.

use crate::fixtures::Fixture;
use crate::view_plan::Mode;

#[test]
fn queries_become_steps() {
    let cases: &[(&str, &[&str])] = &[
        (
            "SELECT max(n) FROM (SELECT count(*) AS n FROM orders GROUP BY region)",
            &[
                "Additive: SELECT _t0.region AS c0, (count_star()) AS c1 FROM orders AS _t0 GROUP BY 1",
                "Additive: SELECT (max(_t0.c1)) AS c0 FROM step_1 AS _t0 GROUP BY ()",
            ],
        ),
        (
            "SELECT id FROM orders o WHERE EXISTS (SELECT 1 FROM items i WHERE i.id = o.id)",
            &[
                "Additive: SELECT _t0.id AS c0 FROM items AS _t0 GROUP BY 1",
                "Additive: SELECT _t0.id AS c0 FROM orders AS _t0 CROSS JOIN step_1 AS _t1 WHERE (_t1.c0 IS NOT NULL) \
                 AND (_t0.id = _t1.c0)",
            ],
        ),
        (
            "SELECT id FROM orders o WHERE NOT EXISTS (SELECT 1 FROM items i WHERE i.id = o.id)",
            &[
                "Additive: SELECT _t0.id AS c0 FROM items AS _t0 GROUP BY 1",
                "Additive: SELECT _t0.id AS c0 FROM orders AS _t0 LEFT JOIN step_1 AS _t1 ON (_t0.id = _t1.c0) WHERE \
                 (NOT (_t1.c0 IS NOT NULL))",
            ],
        ),
        (
            "SELECT id, (SELECT count(*) FROM items i WHERE i.id = o.id) AS n FROM orders o",
            &[
                "Additive: SELECT _t0.id AS c0, (count_star()) AS c1 FROM items AS _t0 GROUP BY 1",
                "Additive: SELECT _t0.id AS c0, (coalesce(_t1.c1, (CAST('0' AS BIGINT)))) AS c1 FROM orders AS _t0 \
                 LEFT JOIN step_1 AS _t1 ON (_t0.id = _t1.c0)",
            ],
        ),
        (
            "SELECT id FROM orders EXCEPT SELECT id FROM items",
            &[
                "Additive: SELECT _t0.id AS c0, true AS c1 FROM orders AS _t0 UNION ALL SELECT _t0.id AS c0, NULL AS \
                 c1 FROM items AS _t0",
                "Additive: SELECT _t0.c0 AS c0 FROM step_1 AS _t0 GROUP BY 1 HAVING ((CAST(count(_t0.c1) = count(*) \
                 AS BIGINT)) > 0)",
            ],
        ),
        (
            "SELECT id FROM orders QUALIFY rank() OVER (PARTITION BY region ORDER BY weight) = 1",
            &[
                "Groups: SELECT _t0.region AS c0, _t0.id AS c1 FROM orders AS _t0 QUALIFY ((rank() OVER (PARTITION BY \
                 _t0.region ORDER BY _t0.weight)) = 1)",
            ],
        ),
    ];
    let fixture = Fixture::open("steps");
    for (query, expected) in cases {
        let graph = fixture
            .try_plan(query, Mode::Incremental)
            .unwrap()
            .graph
            .unwrap();
        let steps = graph
            .steps
            .iter()
            .map(|step| format!("{:?}: {}", step.plan.class, step.query).replace('"', ""));
        assert_eq!(steps.collect::<Vec<_>>(), *expected, "{query}");
    }
}

#[test]
fn other_queries_are_refused_but_may_be_refreshed() {
    let fixture = Fixture::open("no_steps");
    for (query, reason) in [
        (
            "SELECT o.id FROM orders o LEFT JOIN items i ON i.id = o.id AND amount > (SELECT max(id) FROM orders)",
            "a subquery in the condition of an outer join is not incremental",
        ),
        (
            "SELECT rank() OVER (ORDER BY id) FROM orders",
            "every change would recompute the view from whole tables, since a window function or OFFSET without a \
             partition depends on all rows",
        ),
        (
            "SELECT (SELECT rank() OVER (ORDER BY amount) FROM items i WHERE i.id = o.id) FROM orders o",
            "a window function in a correlated subquery is not incremental",
        ),
    ] {
        let error = fixture.try_plan(query, Mode::Incremental).unwrap_err();
        assert_eq!(
            (error.reason.as_str(), error.is_final),
            (reason, false),
            "{query}"
        );
    }
}
