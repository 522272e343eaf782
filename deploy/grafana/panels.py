"""Builders for the panels and dashboards, on top of the Grafana Foundation SDK.

The builders give all panels the same style, and restrict every query to the selected cluster. They
take queries as a mapping from legends to PromQL expressions. In a legend, {{instance}} is replaced
with the value of that label.

Missing data must never look healthy. A query has no result while its source is not scraped, even if
it could compute one from older samples, and a panel without a result says so in a warning color.
"""

import re

from grafana_foundation_sdk.builders import bargauge, common, dashboard, prometheus, stat, timeseries
from grafana_foundation_sdk.models import common as options
from grafana_foundation_sdk.models import dashboard as models

SOURCE = options.DataSourceRef(type_val="prometheus", uid="${source}")
GRID_WIDTH = 24

# Thresholds are a base color, followed by pairs of a value and the color that starts at that value.
Thresholds = tuple[str, *tuple[tuple[float, str], ...]]
NEUTRAL: Thresholds = ("blue",)

# For each prefix of metric names, a metric that exists exactly while that kind of process is scraped.
SCRAPED = {"haltgate_proxy_": "haltgate_proxy_open_requests", "haltgate_mcp_": "haltgate_mcp_calls_total", "": "haltgate_ready"}
NO_DATA = "No data"

Panel = stat.Panel | bargauge.Panel | timeseries.Panel


def tile(
    title: str,
    description: str,
    expression: str,
    *,
    unit: str = "short",
    decimals: int | None = None,
    thresholds: Thresholds = NEUTRAL,
    label: str = "",
) -> Panel:
    """Returns a panel that shows one current value, or the value of `label` if that is given."""
    panel = (
        _describe(stat.Panel(), title, description, unit, thresholds)
        .height(4)
        .with_target(_query(0, f"{{{{{label}}}}}" if label else title, _while_scraped(expression)).instant())
        .reduce_options(common.ReduceDataOptions().calcs(["lastNotNull"]))
        .text_mode(options.BigValueTextMode.NAME if label else options.BigValueTextMode.VALUE)
        .color_mode(options.BigValueColorMode.VALUE)
        .graph_mode(options.BigValueGraphMode.NONE)
    )
    return panel if decimals is None else panel.decimals(decimals)


def ranking(
    title: str,
    description: str,
    legend: str,
    expression: str,
    *,
    unit: str,
    thresholds: Thresholds = NEUTRAL,
    maximum: float | None = None,
) -> Panel:
    """Returns a panel with a horizontal bar for each of the ten largest values."""
    panel = (
        _describe(bargauge.Panel(), title, description, unit, thresholds)
        .height(8)
        .with_target(_query(0, legend, f"sort_desc(topk(10, {_while_scraped(expression)}))").instant())
        .reduce_options(common.ReduceDataOptions().calcs(["lastNotNull"]))
        # Without a display name, Grafana hides the name of a single bar.
        .display_name("${__series.name}")
        .orientation(options.VizOrientation.HORIZONTAL)
        .display_mode(options.BarGaugeDisplayMode.BASIC)
        .name_placement(options.BarGaugeNamePlacement.LEFT)
        .sizing(options.BarGaugeSizing.MANUAL)
        .max_viz_height(32)
        .min(0)
    )
    return panel if maximum is None else panel.max(maximum)


def graph(
    title: str,
    description: str,
    queries: dict[str, str],
    *,
    unit: str = "short",
    thresholds: Thresholds | None = None,
    stacked: bool = False,
    colors: dict[str, str] | None = None,
) -> Panel:
    """Returns a time series panel. Thresholds are drawn as dashed lines.

    `colors` gives fixed colors to the series with those legends.
    """
    panel = (
        _describe(timeseries.Panel(), title, description, unit, thresholds or NEUTRAL)
        .height(8)
        .targets([_query(index, legend, _while_scraped(query)).range() for index, (legend, query) in enumerate(queries.items())])
        .color_scheme(dashboard.FieldColor().mode(models.FieldColorModeId.PALETTE_CLASSIC))
        .legend(
            common.VizLegendOptions()
            .show_legend(True)
            .display_mode(options.LegendDisplayMode.LIST)
            .placement(options.LegendPlacement.BOTTOM)
        )
        .tooltip(common.VizTooltipOptions().mode(options.TooltipDisplayMode.MULTI).sort(options.SortOrder.DESCENDING))
        .fill_opacity(40 if stacked else 8)
        .axis_soft_min(0)
    )
    if thresholds:
        panel.thresholds_style(common.GraphThresholdsStyleConfig().mode(options.GraphThresholdsStyleMode.DASHED))
    if stacked:
        panel.stacking(common.StackingConfig().mode(options.StackingMode.NORMAL))
    for legend, color in (colors or {}).items():
        panel.override_by_name(legend, [models.DynamicConfigValue("color", {"mode": "fixed", "fixedColor": color})])
    return panel


def label_variable(label: str, metric: str) -> dashboard.QueryVariable:
    """Returns a variable that selects any number of a label's values in the selected cluster."""
    return (
        _query_variable(label, f"label_values({_filter_by_cluster(metric)}, {label})")
        .multi(True)
        .include_all(True)
        .all_value(".*")
        .current(models.VariableOption(text="All", value="$__all"))
    )


def build_dashboard(
    name: str,
    title: str,
    description: str,
    rows: dict[str, list[list[Panel]]],
    *,
    since: str = "now-3h",
    variables: tuple[dashboard.QueryVariable, ...] = (),
) -> models.Dashboard:
    """Returns a dashboard. Each row has a title and lines of panels, which share a line equally."""
    # The SDK's default placement would hide the links to the other dashboards in a menu.
    links = dashboard.DashboardLink("Haltgate").type(models.DashboardLinkType.DASHBOARDS).tags(["haltgate"])
    builder = (
        dashboard.Dashboard(f"Haltgate: {title}")
        .uid(f"haltgate-{name}")
        .description(description)
        .tags(["haltgate"])
        .refresh("30s")
        .time(since, "now")
        .tooltip(models.DashboardCursorSync.CROSSHAIR)
        .link(links.include_vars(True).placement(None))
        .with_variable(dashboard.DatasourceVariable("source").label("Prometheus").type("prometheus"))
        # There is no option "All", because most aggregations are meaningless across clusters. If
        # the targets have no `cluster` label, the variable is empty, which matches those targets.
        .with_variable(_query_variable("cluster", 'label_values(up{job="haltgate"}, cluster)'))
    )
    for variable in variables:
        builder.with_variable(variable)
    for row, lines in rows.items():
        builder.with_row(dashboard.Row(row))
        for line in lines:
            for panel in line:
                builder.with_panel(panel.span(GRID_WIDTH // len(line)))
    result = builder.build()
    for number, panel in enumerate(result.panels, start=1):
        panel.id_val = number
    return result


def _describe(panel: Panel, title: str, description: str, unit: str, thresholds: Thresholds) -> Panel:
    base, *steps = thresholds
    steps = [models.Threshold(None, base), *(models.Threshold(value, color) for value, color in steps)]
    config = dashboard.ThresholdsConfig().mode(models.ThresholdsMode.ABSOLUTE).steps(steps)
    # Without this mapping, a missing value would get the base color, which is often green.
    missing = models.DashboardSpecialValueMapOptions(models.SpecialValueMatch.NULL_AND_NAN, models.ValueMappingResult(NO_DATA, "orange"))
    panel.no_value(NO_DATA).mappings([models.SpecialValueMap(missing)])
    return panel.title(title).description(description).datasource(SOURCE).unit(unit).thresholds(config)


def _while_scraped(expression: str) -> str:
    source = next(metric for prefix, metric in SCRAPED.items() if prefix in expression)
    return f"({expression}) and on () {source}"


def _query(index: int, legend: str, expression: str) -> prometheus.Dataquery:
    query = prometheus.Dataquery().ref_id(chr(ord("A") + index)).datasource(SOURCE)
    return query.expr(_filter_by_cluster(expression)).legend_format(legend)


def _query_variable(label: str, query: str) -> dashboard.QueryVariable:
    return (
        dashboard.QueryVariable(label)
        .label(label.capitalize())
        .datasource(SOURCE)
        .query(query)
        .refresh(models.VariableRefresh.ON_TIME_RANGE_CHANGED)
        .sort(models.VariableSort.ALPHABETICAL_ASC)
    )


def _filter_by_cluster(expression: str) -> str:
    """Restricts every selector in the expression to the cluster selected on the dashboard."""
    metric = r"\b((?:cluster:)?haltgate_[\w:]+|process_\w+|ALERTS)(\{)?"
    return re.sub(metric, lambda match: f'{match[1]}{{cluster="$cluster"{"," if match[2] else "}"}', expression)
