// What nodes and tasks use.
const NOTHING = { nodes: {}, services: {} };
export const useUsage = () => NOTHING;
export const useTaskUsage = () => ({});
export const Sparkline = () => null;
export const UsageChart = () => null;
