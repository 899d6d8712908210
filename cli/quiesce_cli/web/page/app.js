// The entry point of the status page: login, navigation, and polling of the data that several views share.

import { html, render, useEffect, useLayoutEffect, useState } from "./vendor/preact.js";
import {
  CopyableCommand, Message, StatusIcon, Time, fetchJson, formatDuration, getLevel, timeZone, usePolling,
} from "./common.js";
import { BackupsView } from "./backups.js";
import { DatabaseView, QueryView } from "./data.js";
import { HistoryView } from "./history.js";
import { NodesView } from "./nodes.js";
import { RepositoriesView } from "./repositories.js";
import { RestoreView, SnapshotsView } from "./restore.js";

const VIEWS = {
  restore: { title: "Restore", view: RestoreView },
  backups: { title: "Backups", view: BackupsView },
  history: { title: "History", view: HistoryView },
  nodes: { title: "Nodes", view: NodesView },
  snapshots: { title: "Snapshots", view: SnapshotsView },
  repositories: { title: "Repositories", view: RepositoriesView },
  data: { title: "Data", view: DatabaseView },
  query: { title: "Query", view: QueryView },
};

/** Return the view name and its arguments, from the part of the URL after `#/`. */
function useRoute() {
  const parseRoute = () => {
    try {
      return location.hash.replace(/^#\/?/, "").split("/").map(decodeURIComponent);
    } catch {
      return [];
    }
  };
  const [route, setRoute] = useState(parseRoute);
  // `useEffect` would run after the first paint, and miss any navigation before then.
  useLayoutEffect(() => {
    const updateRoute = () => setRoute(parseRoute());
    addEventListener("hashchange", updateRoute);
    return () => removeEventListener("hashchange", updateRoute);
  }, []);
  return route;
}

/** Start a session. Throws RequestError also if its cookie does not come back, as behind a misconfigured proxy. */
async function logIn(path, credentials) {
  await fetchJson(path, credentials);
  await fetchJson("confirm-login");
}

/** A form that posts its fields to `path` to create a session, and then calls `onLogIn`. */
function SessionForm({ path, submitText, initialError, onLogIn, children }) {
  const [error, setError] = useState("");
  const shownError = error || initialError;
  const [busy, setBusy] = useState(false);
  async function submitForm(event) {
    event.preventDefault();
    setBusy(true);
    try {
      await logIn(path, Object.fromEntries(new FormData(event.target)));
      onLogIn();
    } catch (requestError) {
      setError(requestError.message);
      setBusy(false);
    }
  }
  return html`<form onSubmit=${submitForm}>
    ${children}
    ${shownError && html`<p role="alert"><${Message} text=${shownError} /></p>`}
    <button class="primary" type="submit" disabled=${busy}>${submitText}</button>
  </form>`;
}

/** Let a person without a password log in with a code from the server's terminal. */
function CodeForm({ onLogIn }) {
  const [result, setResult] = useState("");
  const printCode = () => fetchJson("print-code", {}).then(
    () => setResult("Paste the newest code from that terminal."),
    (error) => setResult(error.message),
  );
  return html`
    <p class="hint">No password? This server prints login codes in the terminal in which it was started.</p>
    <${SessionForm} path="redeem-code" submitText="Use the code" onLogIn=${onLogIn}>
      <label>Login code<input name="secret" autocomplete="off" autocapitalize="off" required /></label>
    <//>
    <button type="button" onClick=${printCode}>Print a new code</button>
    <p role="status"><${Message} text=${result} /></p>`;
}

/** Ask for a user name and password, or for a login code if the server prints them. */
function LoginForm({ session, onLogIn }) {
  return html`<main class="log-in"><div>
    <h1>Quiesce</h1>
    <${SessionForm} path="session" submitText="Log in" initialError=${session.loginError} onLogIn=${onLogIn}>
      <label>User<input name="user" autocomplete="username" autocapitalize="off" required autofocus /></label>
      <label>Password<input name="password" type="password" autocomplete="current-password" required /></label>
    <//>
    ${session.codes
      ? html`<${CodeForm} onLogIn=${onLogIn} />`
      : html`<p class="hint">No password? Run <code>quiesce web</code> in a terminal in which your other commands
        work, and use the login code that it prints. Or ask an administrator for a password.</p>`}
  </div></main>`;
}

/** The conditions that need an operator, one per line, as in `quiesce status`. */
function Conditions({ health }) {
  const conditions = health.error
    ? [{ severity: "error", summary: "The cluster health is unknown.", detail: health.error.message }]
    : health.data?.conditions ?? [];
  return conditions.length > 0 && html`<section class="conditions" aria-label="Conditions">
    ${conditions.map((condition) => html`<details key=${`${condition.kind} ${condition.subject}`}>
      <summary><${StatusIcon} status=${condition.severity === "error" ? "bad" : "warn"} />
        <span class="visually-hidden">${condition.severity}: </span>${condition.summary}</summary>
      ${condition.since_ms > 0 && html`<p>Since <${Time} unixMs=${condition.since_ms} /></p>`}
      ${[condition.detail, condition.remedy].filter(Boolean).map((text) => html`<p><${Message} text=${text} /></p>`)}
      ${condition.command && html`<${CopyableCommand} text=${condition.command} />`}
    </details>`)}</section>`;
}

/** A notice on every view of a standby cluster, because its data is slightly out of date. */
function StandbyNote({ report }) {
  return report?.replication?.role === "standby" && html`<p>This cluster is a read-only standby. Its data is current
    as of <${Time} unixMs=${report.replication.cursor.time_ms} withSeconds withoutAge />, with a lag
    of ${formatDuration(report.standby_lag_ms)}.</p>`;
}

/** Shows the standbys that report to this primary. */
function ReportedStandbys({ report }) {
  return (report?.standbys ?? []).map((standby) => {
    const progress = `lag ${formatDuration(standby.lag_ms)}, reported ${formatDuration(standby.age_ms)} ago`;
    const state = standby.role === "standby" ? progress : "promoted to primary";
    return html`<p>Standby ${standby.cluster_id} in repository ${standby.repository}: ${state}.</p>`;
  });
}

/** The status icon of a navigation link, with a label for screen readers if the view needs attention. */
function ViewStatus({ level }) {
  if (!level) return null;
  const label = level === "good" || level === "note" ? "" : "needs attention";
  return html`<${StatusIcon} status=${level} /><span class="visually-hidden">${label}</span>`;
}

/** The page after login: navigation, conditions and the active view. It polls the data that the views share. */
function Layout({ session, onLogOut }) {
  const [viewName, ...routeArguments] = useRoute();
  const activeView = Object.hasOwn(VIEWS, viewName) ? viewName : "restore";
  const health = usePolling("health", 5);
  const nodes = usePolling("nodes", 2);
  const backups = usePolling(`backups?zone=${encodeURIComponent(timeZone)}`, 15);
  const jobs = usePolling("jobs", activeView === "backups" ? 3 : 15);

  // When a job finishes, reload the backups, so that the Restore and Snapshots views show its snapshot immediately.
  const lastEndedJobId = jobs.data?.jobs.find((job) => job.ended_ms)?.id;
  useEffect(() => { if (backups.data) backups.reload(); }, [lastEndedJobId]);
  const sessionExpired = [nodes, backups].some((resource) => resource.error?.status === 401);
  useEffect(() => { if (sessionExpired) onLogOut("The session has ended. Log in again."); }, [sessionExpired]);

  // Keep the last known cluster name while all nodes are unreachable.
  const [clusterName, setClusterName] = useState("");
  const reportedName = health.data?.cluster_name;
  useEffect(() => { if (reportedName) setClusterName(reportedName); }, [reportedName]);
  useEffect(() => {
    document.title = [clusterName, VIEWS[activeView].title, "Quiesce"].filter(Boolean).join(" – ");
  }, [activeView, clusterName]);

  const resourcesByView = { restore: backups, nodes };
  const backupRunning = !jobs.error && jobs.data?.jobs.some((job) => job.state === "running");
  const urgentViews = Object.keys(resourcesByView).filter((key) => getLevel(resourcesByView[key]) === "bad");
  const logOut = () => fetchJson("session", undefined, "DELETE").then(
    () => onLogOut(),
    (error) => onLogOut(`The session may still be open. ${error.message}`),
  );

  return html`
    <nav aria-label="Views">
      <p class="brand"><img src="status/icon.svg" alt="" width="22" height="22" />Quiesce</p>
      ${clusterName && html`<p class="cluster"><small>Cluster</small> <strong>${clusterName}</strong></p>`}
      <ul>${Object.entries(VIEWS).map(([key, { title }]) => html`<li>
        <a href=${`#/${key}`} aria-current=${key === activeView ? "page" : null}>${title}
          ${key === "backups" && backupRunning &&
            html`<${StatusIcon} status="running" /><span class="visually-hidden">a backup is running</span>`}
          <${ViewStatus} level=${getLevel(resourcesByView[key])} /></a></li>`)}
      </ul>
      <div class="session">
        <small>Time zone: ${timeZone}</small>
        ${session.studio && html`<a href="studio/index.html">OrientDB Studio</a>`}
        ${session.user && html`<span>${session.user}</span><button type="button" onClick=${logOut}>Log out</button>`}
      </div>
    </nav>
    <p class="visually-hidden" role="status">${urgentViews.map((key) =>
      `${VIEWS[key].title} needs attention now. `)}</p>
    <main><${Conditions} health=${health} /><${StandbyNote} report=${health.data} />
      <${ReportedStandbys} report=${health.data} />
      <${VIEWS[activeView].view} route=${routeArguments} health=${health} nodes=${nodes} backups=${backups}
        jobs=${jobs} /></main>`;
}

function App() {
  const [session, setSession] = useState();
  async function loadSession() {
    setSession(await fetchJson("session").catch((error) => ({ error })));
  }
  useLayoutEffect(() => {
    loadSession();
  }, []);
  if (session === undefined) return null;
  if (session.error) return html`<main><p role="alert"><${Message} text=${session.error.message} /></p></main>`;
  if (session.user === null) return html`<${LoginForm} session=${session} onLogIn=${loadSession} />`;
  const showLoginForm = (loginError) => setSession({ ...session, user: null, loginError });
  return html`<${Layout} session=${session} onLogOut=${showLoginForm} />`;
}

document.querySelector(".not-loaded").remove();
render(html`<${App} />`, document.body);
