//! Wrong wall clocks: a preloaded library adds an offset to the wall clock of a process.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::command::{run, text};

/// The offset in seconds is the target of the symbolic link `$CLOCK_OFFSET`.
const LIBRARY: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *now) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");
    char offset[32] = {0};
    int result = real(clock, now);
    if (clock == CLOCK_REALTIME && readlink(getenv("CLOCK_OFFSET"), offset, 31) > 0)
        now->tv_sec += atol(offset);
    return result;
}"#;

/// Compiles the C code `source` into a library in `dir`. Returns the environment variable that preloads it.
pub fn build_preload_library(dir: &Path, source: &str) -> Result<(String, String)> {
    let [file, library] = ["preload.c", "preload.so"].map(|name| dir.join(name));
    std::fs::write(&file, source).context("cannot write the source of a library")?;
    run("cc", &["-shared", "-fPIC", "-o", text(&library)?, text(&file)?])?;
    Ok(("LD_PRELOAD".into(), text(&library)?.into()))
}

/// The wall clock of the processes that have [`WallClock::library`] and [`WallClock::variable`].
#[derive(Clone, Debug)]
pub struct WallClock(PathBuf);

impl WallClock {
    /// Returns the clock with this number. Its offset is in a file in `dir`, and 0 at first.
    pub fn new(dir: &Path, number: usize) -> WallClock {
        WallClock(dir.join(format!("clock-{number}")))
    }

    /// Builds the library in `dir`, and returns the environment variable that preloads it.
    pub fn library(dir: &Path) -> Result<(String, String)> {
        build_preload_library(dir, LIBRARY)
    }

    /// Returns the environment variable that selects this clock.
    pub fn variable(&self) -> (String, String) {
        ("CLOCK_OFFSET".into(), self.0.display().to_string())
    }

    /// Sets the error of the clock.
    pub fn set_offset(&self, seconds: i64) -> Result<()> {
        let new = self.0.with_extension("new");
        std::os::unix::fs::symlink(seconds.to_string(), &new)
            .and_then(|()| std::fs::rename(new, &self.0))
            .context("cannot set a clock")
    }
}
