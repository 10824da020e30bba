//! Writes the C header of a crate. Usage: `headergen CRATE_DIRECTORY HEADER`.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [crate_directory, header] = arguments.as_slice() else {
        return Err("usage: headergen CRATE_DIRECTORY HEADER".into());
    };
    cbindgen::generate(crate_directory)?.write_to_file(header);
    Ok(())
}
