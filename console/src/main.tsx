import { render } from "preact";
import "../../src/services/monitor/status.css";
import "./console.css";
import { App } from "./app";

render(<App />, document.getElementById("app")!);
