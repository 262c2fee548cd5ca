//! The directory of a Windows service, with its binary, its options and its secrets.
//!
//! It is below Program Files, where no other user can have created it first. Only administrators and the service can read it.

use crate::credentials::{TOKEN_VARIABLE, read_token};
use crate::service::{
    OF_SIDECAR, PREFIX, Variables, failed, hide_proxy, say, service_arguments, usage,
};
use crate::{Options, Stop};
use pontoon_net::host::atomic_file;
use pontoon_net::{platform, text};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs, io, thread};

const BINARY: &str = "pontoon.exe";
const PLAN: &str = "service.json";

/// Full control for the system and for administrators. Their names depend on the language, so these are security identifiers.
const ADMINISTRATORS: [&str; 2] = ["*S-1-5-18:(OI)(CI)F", "*S-1-5-32-544:(OI)(CI)F"];

/// How often a change of a file is retried, and the delay. A stopped service locks its binary until its process has exited, and
/// virus scanners lock new files.
const RETRIES: u32 = 50;
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The time that a sidecar needs to exit after its drain.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The settings of a service. They are not on its command line, which every user can read.
#[derive(Deserialize, Serialize)]
pub(super) struct Plan {
    /// The arguments after `sidecar`.
    pub(super) arguments: Vec<String>,
    pub(super) variables: Variables,
    drain_seconds: u32,
}

impl Plan {
    /// Windows counts it in 32 bits of milliseconds.
    pub(super) fn stop_timeout(&self) -> Duration {
        (Duration::from_secs(self.drain_seconds.into()) + EXIT_TIMEOUT)
            .min(Duration::from_millis(u32::MAX.into()))
    }
}

/// The contents of a service's files, by name.
#[derive(Default)]
pub(super) struct Files(BTreeMap<OsString, Vec<u8>>);

impl Files {
    /// The plan for the `given` arguments, with copies of the files that it names: the service can't read a user's files.
    pub(super) fn new(options: &Options, given: Vec<OsString>) -> Result<Self, Stop> {
        let mut files = Self::default();
        let mut arguments = Vec::new();
        let mut words =
            service_arguments(given.into_iter().map(OsString::into_string))?.into_iter();
        while let Some(word) = words.next() {
            let (flag, value) = word
                .split_once('=')
                .map_or((&*word, None), |(flag, value)| (flag, Some(value)));
            arguments.push(
                match flag
                    .strip_prefix("--")
                    .filter(|name| name.ends_with("-file"))
                {
                    Some(name) => {
                        let path = value.map(str::to_owned).or_else(|| words.next());
                        format!("{flag}={}", files.copy(name, &path.unwrap_or_default())?)
                    }
                    None => word,
                },
            );
        }
        let mut variables = Variables::new();
        for name in OF_SIDECAR.into_iter().filter(|name| *name != "PATH") {
            let value = match env::var(name) {
                Ok(path) if name.ends_with("_FILE") && Path::new(&path).is_file() => {
                    files.copy(name, &path)?
                }
                Ok(value) if !value.is_empty() => value,
                _ => continue,
            };
            variables.insert(name.to_uppercase(), value);
        }
        if let Some(token) = read_token(options.worker_token_file.as_deref())? {
            variables.insert(TOKEN_VARIABLE.to_owned(), token.expose());
        }
        hide_proxy(&mut arguments, &mut variables);
        let drain_seconds = options
            .drain_timeout
            .as_secs()
            .try_into()
            .unwrap_or(u32::MAX);
        let plan = serde_json::json!(Plan {
            arguments,
            variables,
            drain_seconds
        });
        files
            .0
            .insert(PLAN.into(), format!("{plan:#}").into_bytes());
        Ok(files)
    }

    /// Returns the path of the copy, relative to the service's directory.
    fn copy(&mut self, name: &str, path: &str) -> Result<String, Stop> {
        self.add(name, path.as_ref())?;
        say(&format!(
            "The service gets a copy of {path}. If that file changes, install the service again."
        ));
        Ok(name.to_owned())
    }

    fn add(&mut self, name: impl Into<OsString>, path: &Path) -> Result<(), Stop> {
        self.0
            .insert(name.into(), fs::read(path).map_err(failed(path))?);
        Ok(())
    }

    pub(super) fn with_binary(mut self, path: &Path) -> Result<Self, Stop> {
        self.add(BINARY, path).map(|()| self)
    }
}

/// The directory of one service.
pub(super) struct Directory(pub(super) PathBuf);

impl Directory {
    fn root() -> PathBuf {
        let programs = env::var_os("ProgramFiles").unwrap_or_else(|| r"C:\Program Files".into());
        Path::new(&programs).join("Pontoon")
    }

    pub(super) fn of(name: &str) -> Self {
        Self(Self::root().join(name))
    }

    /// The names of the services that have a directory.
    pub(super) fn names() -> Vec<String> {
        let names = entries(&Self::root()).filter_map(|entry| entry.file_name().into_string().ok());
        names.filter(|name| name.starts_with(PREFIX)).collect()
    }

    pub(super) fn binary(&self) -> PathBuf {
        self.0.join(BINARY)
    }

    /// The only place where the service can write.
    pub(super) fn state(&self) -> PathBuf {
        self.0.join("state")
    }

    pub(super) fn log(&self) -> PathBuf {
        self.state().join("sidecar.log")
    }

    pub(super) fn plan(&self) -> Result<Plan, Stop> {
        let path = self.0.join(PLAN);
        // The parser's error may quote a secret.
        serde_json::from_str(&text::read(&path).map_err(failed(&path))?).map_err(|_| {
            usage(&format!(
                "{} is invalid: install the service again, with its options",
                path.display()
            ))
        })
    }

    fn files(&self) -> impl Iterator<Item = fs::DirEntry> {
        entries(&self.0).filter(|entry| entry.path().is_file())
    }

    /// `None` if no service is installed here.
    pub(super) fn read(&self) -> Result<Option<Files>, Stop> {
        let mut files = Files::default();
        for entry in self.files() {
            files.add(entry.file_name(), &entry.path())?;
        }
        Ok(self.0.join(PLAN).exists().then_some(files))
    }

    /// Restricts the directory to administrators and `account`, and then replaces its files.
    pub(super) fn write(&self, files: &Files, account: &str) -> Result<(), Stop> {
        for (path, rights) in [(&self.0, "RX"), (&self.state(), "M")] {
            let mut grants = ADMINISTRATORS.map(str::to_owned).to_vec();
            grants.push(format!("{account}:(OI)(CI){rights}"));
            fs::create_dir_all(path)
                .and_then(|()| platform::restrict(path, &grants))
                .map_err(failed(path))?;
        }
        for (name, content) in &files.0 {
            let path = self.0.join(name);
            // The installed binary may be the one that is running this.
            if fs::read(&path).ok().as_ref() != Some(content) {
                let staged = self.0.join("staged");
                retry(&path, || {
                    atomic_file::write(&path, &staged, content, atomic_file::Options::default())
                })?;
            }
        }
        self.remove_files(|name| !files.0.contains_key(name))
    }

    fn remove_files(&self, is_removed: impl Fn(&OsString) -> bool) -> Result<(), Stop> {
        let mut removed = self.files().filter(|entry| is_removed(&entry.file_name()));
        removed.try_for_each(|entry| retry(&entry.path(), || fs::remove_file(entry.path())))
    }

    /// Removes the secrets, and the rest unless it is in use.
    pub(super) fn remove(&self) -> Result<(), Stop> {
        self.remove_files(|name| name != BINARY)?;
        if self.0.exists() && retry(&self.0, || fs::remove_dir_all(&self.0)).is_err() {
            say(&format!(
                "{} is in use, so delete it later. It has no secrets.",
                self.0.display()
            ));
        }
        let _or_shared = fs::remove_dir(Self::root());
        Ok(())
    }
}

fn entries(directory: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

fn retry(path: &Path, change: impl Fn() -> io::Result<()>) -> Result<(), Stop> {
    for _ in 0..RETRIES {
        if change().is_ok() {
            return Ok(());
        }
        thread::sleep(RETRY_DELAY);
    }
    change().map_err(failed(path))
}
