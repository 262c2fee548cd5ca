//! Manages the systemd service of a sidecar (K-OPS-3).
//!
//! An installation inspects the `server`, selects its `user` and `variables`, checks them, and then has `activate` start the new `unit`
//! with its `environment`. Each service has
//! its own copy of the binary, so that an upgrade changes no other sidecar.

mod activate;
mod environment;
mod server;
mod unit;
mod user;
mod variables;

use super::{
    Mode, OF_SIDECAR, ORIGIN, PREFIX, Variables, check_report, failed, hide_proxy, say,
    service_arguments, usage,
};
use crate::check::Findings;
use crate::credentials::{KEY_VARIABLE, PROXY_VARIABLE, TOKEN_VARIABLE, read_token};
use crate::worker::first_start::SERVICE_VARIABLE;
use crate::worker::users;
use crate::{Options, Stop};
use activate::{ServiceFiles, is_listening};
use clap::{Args as _, FromArgMatches as _};
use pontoon_net::text::shell_word;
use pontoon_net::worker_token::WorkerToken;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use user::User;

/// Has a directory for each service.
const LIBRARY: &str = "/usr/local/lib";

/// Has a file for each service.
const NEEDRESTART: &str = "/etc/needrestart/conf.d";

/// The `PATH` of a service that sets none.
const SYSTEMD_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin";

/// The groups that own GPU devices.
const GPU_GROUPS: [&str; 2] = ["video", "render"];

/// The install script has already tried to become root. A user who calls `--install` without it has probably forgotten `sudo`.
pub(crate) fn mode(options: &Options) -> Result<Mode, Stop> {
    let own = rustix::process::geteuid();
    // The same check as in sd_booted(3).
    let why = if !Path::new("/run/systemd/system").is_dir() {
        "This machine has no systemd"
    } else if own.is_root() || std::env::var_os(ORIGIN).is_none() {
        return Ok(Mode::Service);
    } else if options.worker.is_empty() || Service::for_installation(options).unit.exists() {
        return Err(usage(
            "changing an installed service needs root: run this as a user who may use sudo",
        ));
    } else {
        "Installing a service needs root"
    };
    if options
        .user
        .as_ref()
        .is_some_and(|name| User::find(name).is_none_or(|user| user.uid != own.as_raw()))
    {
        return Err(usage(
            "--user needs systemd and root: omit it, and run this command as that user",
        ));
    }
    Ok(Mode::Foreground(why))
}

/// The files of one service.
struct Service {
    name: String,
    unit: PathBuf,
    /// Has the binary, and the environment with the token.
    directory: PathBuf,
}

impl Service {
    fn named(name: String) -> Self {
        Self {
            unit: format!("/etc/systemd/system/{name}.service").into(),
            directory: Path::new(LIBRARY).join(&name),
            name,
        }
    }

    fn labelled(label: &str) -> Self {
        let label = label.chars().map(|c| {
            if c.is_ascii_alphanumeric() || c == '.' {
                c
            } else {
                '-'
            }
        });
        Self::named(format!("{PREFIX}{}", label.take(200).collect::<String>()))
    }

    /// The first service with these options is named after `--name`, or else after the address.
    fn first_of(options: &Options) -> Self {
        Self::labelled(options.name.as_ref().unwrap_or(&options.worker))
    }

    fn options(&self) -> Option<Options> {
        parse(&unit::arguments(&fs::read_to_string(&self.unit).ok()?)?)
    }

    fn user(&self) -> Option<User> {
        User::find(&unit::value(&fs::read_to_string(&self.unit).ok()?, "User")?)
    }

    /// The installed services with the `--name` of these options, and their addresses.
    fn namesakes(options: &Options) -> Vec<(Self, String)> {
        let address = |service: &Self| {
            let installed = service.options()?;
            (installed.name.is_some() && installed.name == options.name).then_some(installed.worker)
        };
        let all = Self::installed().into_iter();
        all.filter_map(|service| address(&service).map(|address| (service, address)))
            .collect()
    }

    /// The service at this address; else one of that name whose address has no listener; else a new one.
    fn for_installation(options: &Options) -> Self {
        let mut namesakes = Self::namesakes(options);
        let same = namesakes
            .iter()
            .position(|(_, address)| *address == options.worker);
        let replaced = same.or_else(|| {
            namesakes
                .iter()
                .position(|(_, address)| !is_listening(address))
        });
        // Names that differ only outside ASCII have the same label.
        let is_taken = || {
            Self::first_of(options)
                .options()
                .is_some_and(|other| other.name.is_some() && other.name != options.name)
        };
        match (replaced, &options.name) {
            (Some(index), _) => namesakes.swap_remove(index).0,
            (None, Some(name)) if !namesakes.is_empty() || is_taken() => {
                let mut numbered = (2..)
                    .map(|number| Self::named(format!("{}_{number}", Self::labelled(name).name)));
                numbered
                    .find(|service| !service.unit.exists())
                    .unwrap_or_else(|| Self::first_of(options))
            }
            (None, _) => Self::first_of(options),
        }
    }

    /// A printed line runs the service's own binary. It also works after the service has moved to another address.
    fn for_removal(options: &Options) -> Option<Self> {
        let mut namesakes = Self::namesakes(options);
        if namesakes.is_empty() {
            return Some(Self::first_of(options)).filter(|service| service.unit.exists());
        }
        let own = std::env::current_exe().ok();
        let same = namesakes
            .iter()
            .position(|(_, address)| *address == options.worker);
        let index = same.or_else(|| {
            namesakes
                .iter()
                .position(|(service, _)| service.binary().canonicalize().ok() == own)
        })?;
        Some(namesakes.swap_remove(index).0)
    }

    fn installed() -> Vec<Self> {
        let entries = fs::read_dir(LIBRARY).into_iter().flatten().flatten();
        let mut names =
            Vec::from_iter(entries.filter_map(|entry| entry.file_name().into_string().ok()));
        names.sort();
        let all = names
            .into_iter()
            .filter(|name| name.starts_with(PREFIX))
            .map(Self::named);
        all.filter(|service| service.unit.exists()).collect()
    }

    fn binary(&self) -> PathBuf {
        self.directory.join("pontoon")
    }

    /// The name of the unit that delays a shutdown for the drain.
    fn guard(&self) -> String {
        format!("drain-{}.service", self.name)
    }

    fn guard_file(&self) -> PathBuf {
        self.unit.with_file_name(self.guard())
    }

    /// The file that keeps needrestart from restarting the service after an upgrade of a library, which would end its sessions.
    fn needrestart_file(&self) -> PathBuf {
        Path::new(NEEDRESTART).join(format!("{}.conf", self.name))
    }

    fn remove_guard(&self) {
        if fs::remove_file(self.guard_file()).is_ok() {
            let _or_inactive = run("systemctl", &["stop", &self.guard()]);
        }
    }

    fn systemctl(&self, verb: &str) -> Result<String, Stop> {
        run("systemctl", &[verb, &format!("{}.service", self.name)])
    }

    /// The installed settings, with only the sidecar's own variables, and the user's name.
    fn plan(&self) -> Option<(Plan, String)> {
        let ServiceFiles {
            unit, environment, ..
        } = self.installed_texts()?;
        let arguments = unit::arguments(&unit)?;
        let plan = Plan {
            options: parse(&arguments)?,
            arguments,
            variables: environment::read(&environment, &OF_SIDECAR),
            directory: unit::value(&unit, "WorkingDirectory")?
                .trim_start_matches('-')
                .into(),
        };
        Some((plan, unit::value(&unit, "User")?))
    }

    fn remove(&self) -> Result<(), Stop> {
        self.systemctl("stop")?;
        self.systemctl("disable")?;
        self.remove_guard();
        let _or_absent = fs::remove_file(self.needrestart_file());
        fs::remove_file(&self.unit).map_err(failed(&self.unit))?;
        fs::remove_dir_all(&self.directory).map_err(failed(&self.directory))?;
        run("systemctl", &["daemon-reload"]).map(drop)
    }
}

/// The settings of a service.
struct Plan {
    /// The arguments after `sidecar`.
    arguments: Vec<String>,
    /// The same, parsed.
    options: Options,
    variables: Variables,
    directory: PathBuf,
}

fn parse(arguments: &[String]) -> Option<Options> {
    let command = Options::augment_args(clap::Command::new("sidecar")).no_binary_name(true);
    Options::from_arg_matches(&command.try_get_matches_from(arguments).ok()?).ok()
}

fn require_root() -> Result<(), Stop> {
    let text =
        "managing a service needs root: use sudo, and give the token with --worker-token-file";
    rustix::process::geteuid()
        .is_root()
        .then_some(())
        .ok_or_else(|| usage(text))
}

/// Installs or upgrades a service. Without options, upgrades the installed ones.
pub(crate) fn install(options: Options) -> Result<(), Stop> {
    require_root()?;
    let mut arguments =
        service_arguments(std::env::args_os().skip(2).map(|word| word.into_string()))?;
    let all = variables::of_user(options.env_on_stdin)?;
    let mut variables = all.clone();
    variables.retain(|name, value| OF_SIDECAR.contains(&name.as_str()) && !value.is_empty());
    if let Some(file) = &options.worker_token_file {
        variables.extend(
            read_token(Some(file))?.map(|token| (TOKEN_VARIABLE.to_owned(), token.expose())),
        );
    }
    if options.worker.is_empty() {
        if !arguments.is_empty() || options.user.is_some() || !options.env.is_empty() {
            return Err(usage(
                "--worker is missing: give all options, or none to keep the installed ones",
            ));
        }
        return upgrade(&variables);
    }
    hide_proxy(&mut arguments, &mut variables);
    if options.command.is_empty() && !options.env.is_empty() {
        return Err(usage(
            "--env is for a worker that the sidecar runs: append `-- COMMAND`, or omit it",
        ));
    }
    variables.insert(users::VARIABLE.to_owned(), server::users(&options, &all));
    let service = Service::for_installation(&options);
    // A command must not inherit the rights that a sidecar was given to see a server.
    let installed = service.user().filter(|_| options.command.is_empty());
    let user = match (&options.user, installed) {
        (Some(name), _) => User::of(Some(name))?,
        (None, Some(installed)) => installed,
        (None, None) => {
            server::user(&options, &arguments, &variables).map_or_else(|| User::of(None), Ok)?
        }
    };
    if !options.command.is_empty() {
        let selection = variables::of_worker(&all, &options.env, |path| user.can_use(path))?;
        if !selection.passed.is_empty() {
            say(&format!(
                "The worker gets these variables: {}",
                Vec::from_iter(selection.passed.keys().cloned()).join(", ")
            ));
        }
        if !selection.skipped.is_empty() {
            say(&format!(
                "It doesn't get these, unless you add --env NAME: {}",
                selection.skipped.join(", ")
            ));
        }
        variables.extend(selection.passed);
    }
    let environment = renew_environment(&service, &mut variables);
    let plan = Plan {
        arguments,
        options,
        variables,
        directory: std::env::current_dir().unwrap_or_else(|_| "/".into()),
    };
    apply(&service, plan, &user, None, environment)
}

/// The lines of a service's environment file that its user has added. Adds those that the sidecar reads to `variables`, for its check.
fn renew_environment(service: &Service, variables: &mut Variables) -> Vec<u8> {
    let mut file = service
        .installed_texts()
        .map(|texts| texts.environment)
        .unwrap_or_default();
    let internal = [
        TOKEN_VARIABLE,
        KEY_VARIABLE,
        PROXY_VARIABLE,
        ORIGIN,
        SERVICE_VARIABLE,
        users::VARIABLE,
    ];
    let renewal = environment::renew(&mut file, variables, &internal);
    for (names, fate) in [
        (renewal.kept, "kept"),
        (renewal.changed, "replaced or removed by this installation"),
    ] {
        if !names.is_empty() {
            let directory = service.directory.display();
            say(&format!(
                "These variables in {directory}/environment are {fate}: {}",
                Vec::from_iter(names).join(", ")
            ));
        }
    }
    variables.extend(environment::read(&file, &OF_SIDECAR));
    file
}

/// Gives each installed service this binary. An only one also gets the token in `given`; several may belong to different functions.
fn upgrade(given: &Variables) -> Result<(), Stop> {
    let services = Service::installed();
    let mut result = Err(usage(
        "no service is installed for this cluster: give the worker's address with --worker",
    ));
    for service in &services {
        let name = &service.name;
        let edited = || {
            usage(&format!(
                "cannot read the options of {name}, whose files were edited: give them again"
            ))
        };
        let (mut plan, user) = service.plan().ok_or_else(edited)?;
        if is_of_another_cluster(&plan.variables, given) {
            say(&format!(
                "Skipping {name}, which belongs to another cluster, or was not installed from this URL. To upgrade it, run its install line with its options."
            ));
            continue;
        }
        plan.variables.extend(
            given
                .get(ORIGIN)
                .map(|url| (ORIGIN.to_owned(), url.clone())),
        );
        match given.get(TOKEN_VARIABLE).filter(|_| services.len() == 1) {
            Some(token) => {
                _ = plan
                    .variables
                    .insert(TOKEN_VARIABLE.to_owned(), token.clone())
            }
            None => say(&format!(
                "Upgrading {name}, with its options and its token."
            )),
        }
        let ServiceFiles {
            unit, environment, ..
        } = service.installed_texts().ok_or_else(edited)?;
        // An earlier release has written the password into the unit.
        let unit = (!hide_proxy(&mut plan.arguments, &mut plan.variables)).then_some(unit);
        if unit.is_none() {
            say(
                "Rewriting its unit, which showed the proxy's password to every user. Change that password.",
            );
        }
        if unit
            .as_ref()
            .is_some_and(|unit| !unit.contains(&service.guard()))
        {
            say(
                "A shutdown doesn't wait for this sidecar's drain. To change that, run the install line with its options.",
            );
        }
        result = Ok(apply(
            service,
            plan,
            &User::of(Some(&user))?,
            unit,
            environment,
        )?);
    }
    result
}

/// Compares the CAs in the tokens, which outlast a rename of the server, or else the URLs of the install script.
fn is_of_another_cluster(installed: &Variables, given: &Variables) -> bool {
    let authorities = |variables: &Variables| {
        let token = WorkerToken::parse(variables.get(TOKEN_VARIABLE)?).ok()?;
        Some(token.authorities).filter(|all| !all.is_empty())
    };
    match authorities(installed).zip(authorities(given)) {
        Some((installed, given)) => !installed.iter().any(|ca| given.contains(ca)),
        None => given
            .get(ORIGIN)
            .is_some_and(|url| installed.get(ORIGIN) != Some(url)),
    }
}

/// Checks a plan as the service's user, and then starts it. An upgrade has its `kept_unit`. Only changed variables are set in
/// `environment`.
fn apply(
    service: &Service,
    mut plan: Plan,
    user: &User,
    kept_unit: Option<String>,
    environment: Vec<u8>,
) -> Result<(), Stop> {
    let command = &plan.options.command;
    let path = plan
        .variables
        .get("PATH")
        .map_or(SYSTEMD_PATH, String::as_str);
    let directory = user.directory_for(command, &plan.directory, path)?;
    if !command.is_empty() {
        if directory != plan.directory {
            say(&format!(
                "{} can't enter {}, so the worker runs in /.",
                user.name,
                plan.directory.display()
            ));
        }
        plan.variables.insert(
            SERVICE_VARIABLE.to_owned(),
            service.directory.display().to_string(),
        );
    }
    plan.directory = directory;
    let staged = service.directory.join("pontoon.new");
    let stage = || {
        fs::create_dir_all(&service.directory)?;
        fs::copy(std::env::current_exe()?, &staged)?;
        [&service.directory, &staged]
            .iter()
            .try_for_each(|path| fs::set_permissions(path, fs::Permissions::from_mode(0o755)))
    };
    let check = || {
        stage().map_err(failed(&staged))?;
        let findings = run_check(&staged, &plan, user)?;
        server::check_processes(&plan.options, &findings, service.unit.exists())?;
        Ok::<_, Stop>(findings)
    };
    let findings = check().inspect_err(|_| {
        let _or_absent = fs::remove_file(&staged);
        let _or_in_use = fs::remove_dir(&service.directory);
    })?;
    let has_group = |group: &&str| run("getent", &["group", group]).is_ok();
    let groups: Vec<&str> = GPU_GROUPS.into_iter().filter(has_group).collect();
    let mut texts = ServiceFiles {
        guard: kept_unit.is_none().then(|| unit::guard(service, &plan)),
        unit: kept_unit.unwrap_or_else(|| unit::text(service, user, &groups, &plan)),
        environment,
    };
    for (name, value) in &plan.variables {
        environment::set(&mut texts.environment, name, value);
    }
    let options = &plan.options;
    if service.systemctl("is-active").is_ok() {
        // Another user, token or number of slots may prevent the takeover (K-ATT-8).
        let token = |plan: &Plan| {
            [TOKEN_VARIABLE, KEY_VARIABLE].map(|name| plan.variables.get(name).cloned())
        };
        let is_same = |(old, name): (Plan, String)| {
            name == user.name && old.arguments == plan.arguments && token(&old) == token(&plan)
        };
        let is_unchanged = service.plan().is_some_and(is_same);
        say(
            if findings.is_stateless
                && service
                    .plan()
                    .is_none_or(|(old, _)| token(&old) == token(&plan))
            {
                "Restarting the sidecar. Its calls get up to --drain-timeout to end."
            } else if options.save.is_some() {
                "Restarting the sidecar. Its sessions are saved, and their users move to other workers."
            } else if findings.keeps_sessions && is_unchanged {
                "Restarting the sidecar. Its sessions are kept."
            } else {
                "Restarting the sidecar. Its sessions may end, after up to --drain-timeout. They are kept if the options and the token \
             are unchanged, and `--check` says that they survive a restart."
            },
        );
    }
    service.activate(&texts, &staged, &plan, user)?;
    let selector = options
        .name
        .as_ref()
        .map_or_else(String::new, |name| format!(" --name {}", shell_word(name)));
    say(&format!(
        "The sidecar runs as {}, and starts at boot. Its log: journalctl -u {}\nTo remove it: sudo {} sidecar --uninstall --worker {}{selector}",
        user.name,
        service.name,
        service.binary().display(),
        shell_word(&options.worker),
    ));
    Ok(())
}

/// Stops the service after its drain, and removes it. Its home stays, because it may have models.
pub(crate) fn uninstall(options: &Options) -> Result<(), Stop> {
    require_root()?;
    let service = Service::for_removal(options).ok_or_else(|| {
        usage(&format!(
            "there is no service {} for {}: give the --worker and --name that it was installed with",
            Service::first_of(options).name, options.worker
        ))
    })?;
    service.remove()?;
    say(&format!(
        "The service is removed. Its files in /var/lib/{} remain.",
        service.name
    ));
    Ok(())
}

/// Runs `--check` as the service's user.
fn run_check(binary: &Path, plan: &Plan, user: &User) -> Result<Findings, Stop> {
    let mut command = Command::new(binary);
    command
        .args(["sidecar", "--check", "--any-node"])
        .args(&plan.arguments);
    let variables = plan
        .variables
        .iter()
        .filter(|(name, _)| OF_SIDECAR.contains(&name.as_str()));
    command.env_clear().envs(variables);
    // Relative paths need the service's directory. It may be open only to one of the user's other groups, which this process lacks.
    let _or_inherited = std::env::set_current_dir(&plan.directory);
    let output = command
        .uid(user.uid)
        .gid(user.gid)
        .output()
        .map_err(failed(binary))?;
    check_report(&output)
}

/// Runs a program that must succeed, and returns its output.
fn run(program: &str, arguments: &[&str]) -> Result<String, Stop> {
    let cause = match Command::new(program).args(arguments).output() {
        Ok(output) if output.status.success() => {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Stop {
        code: 71,
        text: format!("`{program} {}` has failed: {cause}", arguments.join(" ")),
    })
}
