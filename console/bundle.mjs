// Bundles the application: `node bundle.mjs DIRECTORY` writes the files that the server embeds.
import { build } from "esbuild";
import { readFileSync, readdirSync, writeFileSync } from "node:fs";
import path from "node:path";
import { fileURLToPath } from "node:url";
import { gzipSync } from "node:zlib";

const script = fileURLToPath(import.meta.url);
const here = path.dirname(script);

/** The licence texts of the packages that these source files belong to. */
function licenses(inputs) {
  const folders = inputs.flatMap((input) => input.match(/^node_modules\/(?:@[^/]+\/)?[^/]+/) ?? []);
  const texts = [...new Set(folders)].sort().map((folder) => {
    const read = (file) => readFileSync(path.join(here, folder, file), "utf8");
    const { name, version, license } = JSON.parse(read("package.json"));
    const files = readdirSync(path.join(here, folder)).filter((file) => /^(licen|notice)/i.test(file));
    return [`===== ${name} ${version} (${license})`, ...files.map(read)].join("\n\n");
  });
  return texts.join("\n\n");
}

/** Returns the contents of the files by their names. */
export async function bundle({ minify }) {
  const { outputFiles, metafile } = await build({
    absWorkingDir: here,
    entryPoints: ["src/main.tsx"],
    outdir: "out",
    bundle: true,
    format: "esm",
    target: "es2022",
    metafile: true,
    write: false,
    minify,
  });
  return new Map([
    ["index.html", readFileSync(path.join(here, "src/index.html"))],
    ["licenses.txt", licenses(Object.keys(metafile.inputs))],
    ...outputFiles.map((file) => [`${path.basename(file.path)}.gz`, gzipSync(file.contents)]),
  ]);
}

if (process.argv[1] === script) {
  for (const [name, contents] of await bundle({ minify: true })) {
    writeFileSync(path.join(process.argv[2], name), contents);
  }
}
