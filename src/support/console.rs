//! Console output that is safe for a terminal. Unlike `println!` and `eprintln!`, the macros do not panic if
//! the output is closed (`| head`) or the disk is full.

use std::borrow::Cow;

/// Escapes all control characters except newlines and tabs, because a terminal would execute them.
///
/// The escapes are those of JSON, such as `\u001b`, so a JSON document keeps its meaning.
pub fn escape_controls(text: &str) -> Cow<'_, str> {
    let is_unsafe = |c: char| c.is_control() && !matches!(c, '\n' | '\t');
    if !text.contains(is_unsafe) {
        return text.into();
    }
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if is_unsafe(c) {
            escaped += &format!("\\u{:04x}", u32::from(c));
        } else {
            escaped.push(c);
        }
    }
    escaped.into()
}

/// Prints the help or the error that `error` stands for, and exits. An error quotes the user's arguments.
pub fn exit_with(error: &clap::Error) -> ! {
    if !error.use_stderr() {
        error.exit();
    }
    crate::errln!("{}", error.render().to_string().trim_end());
    std::process::exit(error.exit_code())
}

/// Prints to stdout, with control characters escaped and followed by a newline. Ignores errors.
#[macro_export]
macro_rules! outln {
    ($($text:tt)*) => {{
        use ::std::io::Write;
        let text = format!($($text)*);
        let _ = writeln!(::std::io::stdout(), "{}", $crate::console::escape_controls(&text));
    }};
}

/// Prints to stderr, with control characters escaped and followed by a newline. Ignores errors.
#[macro_export]
macro_rules! errln {
    ($($text:tt)*) => {{
        use ::std::io::Write;
        let text = format!($($text)*);
        let _ = writeln!(::std::io::stderr(), "{}", $crate::console::escape_controls(&text));
    }};
}
