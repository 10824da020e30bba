pub use maniac_connection::PageWriter as Recorder;
