//! The attributes and permissions of copies. The cases are in `copies.py`.

use maniac_sql_tests::python::run_cases;

#[test]
fn a_restored_file_is_the_applications_file() {
    run_cases(
        "follow/copies.py",
        &["journal_mode_and_file_mode", "page_checksums"],
    );
}

#[test]
fn pages_move_without_being_parsed() {
    run_cases(
        "follow/copies.py",
        &[
            "a_schema_of_another_dialect",
            "encrypted_pages_are_not_edited",
        ],
    );
}

#[test]
fn what_cannot_be_checked_is_not_corrupt() {
    run_cases(
        "follow/copies.py",
        &["a_drill_without_the_applications_collation"],
    );
}

#[test]
fn files_of_other_programs_stay() {
    run_cases("follow/copies.py", &["foreign_files_stay"]);
}

#[test]
fn no_copy_is_more_readable_than_its_source() {
    run_cases(
        "follow/copies.py",
        &[
            "copies_are_private",
            "a_private_directory",
            "a_file_becomes_private",
        ],
    );
}

#[test]
fn owners_and_groups_keep_their_access_as_root() {
    run_cases(
        "follow/copies.py",
        &[
            "root_keeps_the_owner",
            "root_gives_nothing_else_away",
            "other_users",
        ],
    );
}
