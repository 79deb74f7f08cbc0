// Lazy loading of components. Do not use it for parts that must work without a connection.
import { Failure, Loading } from "./parts.js";
import { html, signal, useEffect } from "./vendor/preact.js";

const NOT_LOADED = { message: "cannot load this view", advice: "reload the page" };

/** Returns a component that calls `load` when first shown, and then renders that module's export `name`. */
export function onDemand(load, name) {
  const component = signal(() => html`<${Loading} />`);
  return (props) => {
    useEffect(() => {
      load().then(
        (module) => (component.value = module[name]),
        () => (component.value = () => html`<${Failure} error=${NOT_LOADED} />`),
      );
    }, []);
    return html`<${component.value} ...${props} />`;
  };
}
