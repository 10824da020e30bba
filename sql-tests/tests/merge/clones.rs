//! Runs cases of `clones.py` with an origin in S3.

use maniac_sql_tests::python::run_case;
use maniac_sql_tests::tools::python;

#[test]
fn an_origin_can_be_in_s3() {
    let bucket = maniac_sql_tests::bucket::Bucket::new("origin");
    for case in ["round_trip", "concurrent_pushes"] {
        let url = format!("{}/{case}", bucket.url);
        run_case(
            &python(),
            "merge/clones.py",
            case,
            &[
                ("HOME", bucket.home().as_os_str()),
                ("MANIAC_ORIGIN", url.as_ref()),
            ],
        );
    }
}
