//! Builds the commands that messages suggest, so that they work when pasted into a POSIX shell.

/// Returns `text` as one word in quotes.
pub fn quote(text: &str) -> String {
    let mut word = String::from("'");
    for c in text.chars() {
        match c {
            '\'' => word += r"'\''",
            // A terminal must not receive these. `$(...)` would drop a newline, which is harmless in quotes.
            c if c.is_control() && c != '\n' => {
                let octal = String::from_iter(c.to_string().bytes().map(|byte| format!("\\{byte:03o}")));
                word += &format!(r#"'"$(printf '{octal}')"'"#);
            }
            c => word.push(c),
        }
    }
    word + "'"
}

/// Returns `text` as one word, in quotes only if it needs them.
pub fn word(text: impl ToString) -> String {
    let text = text.to_string();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.,:/=@+".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        text
    } else {
        quote(&text)
    }
}

/// Returns the option `--name` with its value, which comes from [`word`] or [`quote`].
pub fn option(name: &str, value: &str) -> String {
    let separator = if resembles_option(value) { '=' } else { ' ' };
    format!("--{name}{separator}{value}")
}

/// Returns a command with one operand, which comes from [`word`] or [`quote`]. Each of the `options` starts
/// with a space.
pub fn command(program: &str, operand: &str, options: &str) -> String {
    if resembles_option(operand) {
        format!("{program}{options} -- {operand}")
    } else {
        format!("{program} {operand}{options}")
    }
}

/// Returns the command that removes a member.
pub fn member_remove(name: &str) -> String {
    command("kvctl member remove", &word(name), "")
}

fn resembles_option(word: &str) -> bool {
    word.trim_start_matches('\'').starts_with('-')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_each_word_as_its_text() {
        for text in ["n1", "", "a b", "it's", "$HOME*\\", "~", "a\n", "\t\x1b[2J\u{9b}"] {
            let line = format!("printf '<%s>' {}", word(text));
            assert!(!line.contains(['\t', '\x1b', '\u{9b}']), "{line:?}");
            let output = std::process::Command::new("sh").args(["-c", &line]).output();
            assert_eq!(output.unwrap().stdout, format!("<{text}>").as_bytes());
        }
    }

    #[test]
    fn a_word_with_a_dash_is_no_option() {
        assert_eq!(option("name", &word("n1")), "--name n1");
        assert_eq!(option("name", &quote("-x")), "--name='-x'");
        assert_eq!(command("rm", &word("x"), " -f"), "rm x -f");
        assert_eq!(command("rm", &word("-x"), " -f"), "rm -f -- -x");
    }
}
