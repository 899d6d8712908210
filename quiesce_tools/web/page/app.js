// The frame of the page: log-in, navigation, and the data that several views need.

import { html, render, useEffect, useState } from "./vendor/preact.js";
import { Mark, ask, useData } from "./parts.js";
import { RestoreView, SnapshotsView } from "./backups.js";
import { CostView } from "./cost.js";
import { DataView, QueryView } from "./data.js";
import { NodesView } from "./nodes.js";

const zone = Intl.DateTimeFormat().resolvedOptions().timeZone ?? "UTC";
const VIEWS = {
  restore: { title: "Restore", view: RestoreView },
  nodes: { title: "Nodes", view: NodesView },
  cost: { title: "Backup cost", view: CostView },
  snapshots: { title: "Snapshots", view: SnapshotsView },
  data: { title: "Data", view: DataView },
  query: { title: "Query", view: QueryView },
};

/** The view and its arguments, from the address after `#/`. */
function usePlace() {
  const read = () => {
    try {
      return location.hash.replace(/^#\/?/, "").split("/").map(decodeURIComponent);
    } catch {
      return [];
    }
  };
  const [place, setPlace] = useState(read);
  useEffect(() => {
    const change = () => setPlace(read());
    addEventListener("hashchange", change);
    return () => removeEventListener("hashchange", change);
  }, []);
  return place;
}

function LogIn({ done }) {
  const [error, setError] = useState("");
  const [busy, setBusy] = useState(false);
  async function send(event) {
    event.preventDefault();
    setBusy(true);
    const { user, password } = Object.fromEntries(new FormData(event.target));
    try {
      await ask("session", { user, password });
      done();
    } catch (problem) {
      setError(problem.message);
      setBusy(false);
    }
  }
  return html`<main class="log-in"><form onSubmit=${send}>
    <h1>Quiesce</h1>
    <label>User<input name="user" autocomplete="username" autocapitalize="off" required autofocus /></label>
    <label>Password<input name="password" type="password" autocomplete="current-password" required /></label>
    ${error && html`<p role="alert">${error}</p>`}
    <button disabled=${busy}>Log in</button>
  </form></main>`;
}

function Frame({ session, end }) {
  const [name, ...rest] = usePlace();
  const chosen = VIEWS[name] ? name : "restore";
  const nodes = useData("nodes", 2);
  const backups = useData(`backups?zone=${encodeURIComponent(zone)}`, 15);
  const ended = [nodes, backups].some((state) => state.error?.status === 401);
  useEffect(() => { if (ended) end(); }, [ended]);
  useEffect(() => { document.title = `${VIEWS[chosen].title} – Quiesce`; }, [chosen]);
  const levels = { restore: backups, nodes };
  const runs = backups.data?.jobs[0]?.state === "running";
  const urgent = Object.entries(levels).filter(([, state]) => state.error || state.data?.answer.level === "bad");
  const level = (state) => (state?.error ? "bad" : state?.data?.answer.level);
  async function leave() {
    await ask("session", undefined, "DELETE").catch(() => null);
    end();
  }
  return html`
    <nav aria-label="Views">
      <p class="brand"><img src="status/icon.svg" alt="" width="22" height="22" />Quiesce</p>
      <ul>${Object.entries(VIEWS).map(([key, { title }]) => html`<li>
        <a href=${`#/${key}`} aria-current=${key === chosen ? "page" : null}>${title}
          ${key === "cost" && runs && html`<${Mark} is="running" /><span class="unseen">a backup is running</span>`}
          ${level(levels[key]) && html`<${Mark} is=${level(levels[key])} />
            <span class="unseen">${{ good: "", note: "" }[level(levels[key])] ?? "needs attention"}</span>`}</a></li>`)}
      </ul>
      <div class="session">
        ${session.studio && html`<a href="studio/">OrientDB Studio</a>`}
        ${session.user && html`<span>${session.user}</span><button type="button" onClick=${leave}>Log out</button>`}
      </div>
    </nav>
    <p class="unseen" role="status">${urgent.map(([key]) => `${VIEWS[key].title} needs attention now. `)}</p>
    <main><${VIEWS[chosen].view} place=${rest} nodes=${nodes} backups=${backups} /></main>`;
}

function App() {
  const [session, setSession] = useState();
  const find = () => ask("session").then(setSession, (error) => setSession({ error }));
  useEffect(() => { find(); }, []);
  if (session === undefined) return null;
  if (session.error) return html`<main><p role="alert">${session.error.message}</p></main>`;
  if (session.user === null) return html`<${LogIn} done=${find} />`;
  return html`<${Frame} session=${session} end=${() => setSession({ ...session, user: null })} />`;
}

render(html`<${App} />`, document.body);
