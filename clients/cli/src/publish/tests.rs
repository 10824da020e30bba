use clap::Parser;

use super::publisher::{Resume, resume_point};
use super::sink::SinkState;
use super::*;
use crate::args::{Args, Command};
use crate::failure::Failure;

#[test]
fn urls_select_destinations_and_hide_credentials() {
    let kafka = |expected| {
        if cfg!(feature = "kafka") {
            expected
        } else {
            Err("feature `kafka`")
        }
    };
    let nats = |expected| {
        if cfg!(feature = "nats") {
            expected
        } else {
            Err("feature `nats`")
        }
    };
    for (url, expected) in [
        ("-", Ok("standard output")),
        ("./a:b", Ok("./a:b")),
        ("user:secret@host", Err("is not a URL")),
        ("amqp://secret@host", Err("cannot publish to amqp://")),
        ("kafka://a:1,b:2/", kafka(Ok("kafka://a:1,b:2"))),
        ("kafka://secret@a:1", kafka(Err("has only servers"))),
        ("kafka://", kafka(Err("has only servers"))),
        ("nats://user:secret@host", nats(Ok("nats://host:4222"))),
        ("tls://host:1", nats(Ok("tls://host:1"))),
        ("nats://secret@host/stream", nats(Err("has the form"))),
    ] {
        match Destination::parse(url) {
            Ok(destination) => assert_eq!(Ok(destination.to_string().as_str()), expected),
            Err(Failure { message, .. }) => {
                assert!(
                    message.contains(expected.unwrap_err()) && !message.contains("secret"),
                    "{message}"
                )
            }
        }
    }
}

#[test]
fn a_publisher_never_skips_events_silently() {
    use SinkState::{At, Empty, Expired};
    let after = |position: &str| Resume::After(Some(position.into()));
    for (option, state, has_published, expected) in [
        ("--after=7", At("sink".into()), true, after("sink")),
        ("--once", Empty, false, Resume::After(None)),
        ("--after=7", Empty, false, after("7")),
        ("--after=7", Empty, true, Resume::Lost),
        ("--snapshot=always", Empty, true, Resume::Lost),
        (
            "--snapshot=always --replace-by=truncate",
            Empty,
            true,
            Resume::Snapshot,
        ),
        ("--after=7", Expired, true, after("own")),
        ("--after=7", Expired, false, after("7")),
        (
            "--snapshot=when_needed --format=stored",
            Expired,
            false,
            Resume::Snapshot,
        ),
        ("--once", Expired, false, Resume::Lost),
    ] {
        let command_line = ["maniac", "publish", "s", "-"]
            .into_iter()
            .chain(option.split(' '));
        let Command::Publish(args) = Args::parse_from(command_line).command else {
            unreachable!()
        };

        assert_eq!(
            resume_point(&args, state, Some("own".into()), has_published),
            expected,
            "{option}"
        );
    }
}

#[test]
fn a_file_loses_only_a_torn_event() {
    const EVENT: &str = "{\"topic\":\"shop.main.t\",\"position\":\"p\"}\n";
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("events");
    for (kept, torn, name, expected) in [
        ("", "{\"top", "shop", "empty"),
        (EVENT, "", "shop", "p"),
        (EVENT, "{\"topic\":\"shop", "shop", "p"),
        (EVENT, "", "sho", "not found"),
        ("notes", "", "shop", "input"),
        ("notes\n{", "", "shop", "input"),
    ] {
        std::fs::write(&path, [kept, torn].concat()).unwrap();

        let outcome = match file::Lines::open(&path, name, directory.path()) {
            Ok((_, SinkState::At(position))) => position,
            Ok(_) => "empty".into(),
            Err(failure) => failure.kind.name().into(),
        };

        assert_eq!(outcome, expected);
        assert_eq!(std::fs::read_to_string(&path).unwrap(), kept);
    }
}
