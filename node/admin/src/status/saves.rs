//! Words the warnings about `--restore` and `--save` commands that fail, or are slow (C-SAV-4).

use crate::view;
use pontoon_auth::user_name;
use pontoon_findings::Kind;
use pontoon_proto::admin as pb;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::saves::Trouble;
use pontoon_raft::directory::worker::Worker;

pub(super) fn warnings(catalog: &Catalog, directory: &Directory) -> Vec<pb::Warning> {
    let troubles = directory
        .workers()
        .flat_map(|worker| worker.troubles.iter().map(move |trouble| (worker, trouble)));
    troubles
        .map(|(worker, trouble)| warning(catalog, directory, worker, trouble))
        .collect()
}

fn warning(
    catalog: &Catalog,
    directory: &Directory,
    worker: &Worker,
    trouble: &Trouble,
) -> pb::Warning {
    let Trouble {
        id, name, output, ..
    } = trouble;
    let name = name.trim();
    let of_save = || Some(&directory.save(*id)?.account.as_ref()?.credential);
    let user = directory.credential(*id).or_else(of_save);
    let user = user.map(|credential| user_name(view::subject(catalog, credential), credential.key));
    let user = user
        .filter(|user| user != name)
        .map(|user| format!(" of {user}"));
    let (command, cure) = if trouble.is_save {
        (
            "--save",
            format!(
                "fix the command or its storage, and the sidecar saves by itself; `pontoon session end {id} --discard` gives the state up"
            ),
        )
    } else {
        ("--restore", "fix the command, its storage or that user's newest archive; the user's next call tries again".to_owned())
    };
    let state = if trouble.has_failed {
        "fails"
    } else {
        "has run for over a minute"
    };
    let (subject, place) = view::machine(directory, worker);
    pb::Warning {
        what: format!(
            "{command} {state} at worker {subject} of function {}{place}, for session {name}{}; its last output: {}",
            catalog.qualified_name(worker.function),
            user.unwrap_or_default(),
            if output.is_empty() { "none" } else { output },
        ),
        kind: Kind::Worker.into(),
        subject,
        cure,
        affects_calls: true,
        ..Default::default()
    }
}
